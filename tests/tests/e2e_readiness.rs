//! Disk discovery, readiness probes and upgrade checks of the chart.
