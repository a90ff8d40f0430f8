//! `hulse-io`: runs instances of WebAssembly functions. The functions worker starts one process for each.
//!
//! This crate only joins the loop of `instance` with a handler.

use std::process::ExitCode;

use clap::Parser;
use instance::Package;
use wasm_engine::WasmFunction;

/// Runs WebAssembly functions for Hulse. To start one, use `hulse admin functions create --go MODULE.wasm`.
#[derive(Parser)]
#[command(name = "hulse-io", version)]
enum Command {
    /// Run one instance for the functions worker that is connected to standard input
    Instance,
}

fn main() -> ExitCode {
    let Command::Instance = Command::parse();
    allocator::release_large_blocks();
    tracing_subscriber::fmt().init();
    instance::run(|Package { path, limits, context }| {
        let bytes = std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        let function = WasmFunction::load(&bytes, limits, context);
        drop(bytes);
        // The compiler's memory is not needed again.
        allocator::release_free_pages();
        function
    })
}
