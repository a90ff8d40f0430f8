//! The `hulse` binary. Its command line is in `cli.rs` of the library.

fn main() -> std::process::ExitCode {
    hulse::main(env!("CARGO_PKG_VERSION"))
}
