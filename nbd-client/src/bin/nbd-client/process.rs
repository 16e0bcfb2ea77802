//! Process setup shared by the subcommands: threads, runtime, signals and the metrics server.

use std::net::SocketAddr;
use std::sync::Arc;

use ashlar_platform::observe::{Observer, Served};
use ashlar_platform::reactor::backend;
use ashlar_platform::sizing::{self, Resources};

/// Installs the metrics recorder if an address is configured.
pub(super) fn observer(listen: Option<SocketAddr>) -> anyhow::Result<Option<Arc<Observer>>> {
    let install = |_| {
        Observer::install(
            "nbd-client",
            env!("CARGO_PKG_VERSION"),
            nbd_client::metrics::ALL,
        )
    };
    Ok(listen.map(install).transpose()?)
}

/// Serves metrics until the result is dropped.
pub(super) async fn serve_metrics(
    observer: Option<&Arc<Observer>>,
    listen: Option<SocketAddr>,
) -> anyhow::Result<Option<Served>> {
    Ok(match (observer, listen) {
        (Some(observer), Some(listen)) => Some(observer.serve(listen).await?),
        _ => None,
    })
}

pub(super) fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?)
}

/// Runs a daemon. Exit does not wait for blocking threads, which may hang on DNS or a device.
pub(super) fn run_daemon<T>(daemon: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    ashlar_platform::os::io_flusher::write_for_others();
    ashlar_platform::os::rlimit::raise_limit();
    let runtime = runtime()?;
    let outcome = runtime.block_on(daemon);
    runtime.shutdown_background();
    outcome
}

/// Completes on SIGTERM or SIGINT.
pub(super) fn shutdown_signal() -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    })
}

#[derive(clap::Args, Debug)]
pub(super) struct ThreadArgs {
    /// Spread the volumes over this many workers. The default is one per four CPUs, up to 16.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=64))]
    threads: Option<u16>,
    /// Give each worker up to this many extra threads for its socket I/O under load. The default
    /// is one per four CPUs, up to 4.
    #[arg(long, value_name = "N", env = "ASHLAR_IO_THREADS", value_parser = clap::value_parser!(u16).range(0..=16))]
    io_threads: Option<u16>,
    /// Choose the I/O back end: auto, io-uring or epoll. `auto` uses io_uring if the kernel allows it.
    #[arg(long, value_name = "NAME", env = backend::VARIABLE, default_value = "auto")]
    io_backend: backend::Preference,
}

impl ThreadArgs {
    /// Sets the process's I/O back end and threads, and returns the number of workers.
    pub(super) fn apply(&self) -> std::io::Result<usize> {
        backend::select(self.io_backend)?;
        let resources = Resources::available();
        sizing::set_io_threads(self.io_threads.map_or(resources.io_threads(), usize::from));
        Ok(self.threads.map_or(resources.workers(), usize::from))
    }
}
