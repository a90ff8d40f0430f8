//! Builds the fuzz targets with coverage instrumentation and runs them under libFuzzer.

use xtask::run::Failed;

pub(crate) fn command(_arguments: &[&str]) -> Result<(), Failed> {
    Err(Failed("no fuzz target is registered".to_owned()))
}
