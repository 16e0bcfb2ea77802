//! End-to-end tests. They share one binary, because each binary links the whole workspace.
//!
//! `.config/nextest.toml` limits their concurrency and lists those that only `make test-long` runs.

/// Defines a module with a test for each scenario, in a fresh world. `$world` is `None` if the
/// machine lacks something.
macro_rules! scenarios {
    (mod $module:ident in $world:expr; $($scenario:ident),+ $(,)?) => {
        mod $module {
            use super::*;
            $(
                #[test]
                fn $scenario() {
                    if let Some(mut world) = $world {
                        super::$scenario(&mut world);
                    }
                }
            )+
        }
    };
}

mod backup;
mod csi;
mod data;
mod generated;
mod kernel;
mod mirror;
mod monitoring;
mod operations;
mod operator;
mod repair;
mod rwx;
mod security;
mod snapshots;
