//! Runs programs and futures. The functions for programs come from the `xtask` crate.

pub(crate) use xtask::build::{release_binary, release_binary_with_symbols};
pub(crate) use xtask::run::{Failed, cargo, clients, command, failed, output, target};

/// Runs `work` to its end on the current thread.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failed>>) -> Result<T, Failed> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failed(format!("cannot start the runtime: {error}")))?.block_on(work)
}
