//! The data path, through user-space NBD clients.

mod chaos;
mod corruption;
mod crashes;
mod io_backends;
mod io_threads;
mod multi_attach;
mod nbd_clients;
mod qos;
mod read_only;
