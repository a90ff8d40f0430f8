//! The `hulse` binary. Its command line is in `cli.rs` of the library.

fn main() -> std::process::ExitCode {
    hulse::main(git_commit::commit!())
}
