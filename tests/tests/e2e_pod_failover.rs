//! Pod failover against a real Kubernetes API server.
