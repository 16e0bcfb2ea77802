//! Cluster health as `cluster status`, the dashboard and the alerts report it.
