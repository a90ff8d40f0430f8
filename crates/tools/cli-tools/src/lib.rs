//! The command-line tools that are clients of Pulsar's binary protocol (`hulse tail`, `publish`, `client` and `perf`),
//! and those that prepare their settings (`hulse context` and `tokens`).
//!
//! This crate implements the options and output of `pulsar-client`, `pulsar-perf` and `pulsar tokens` (Pulsar 4.0.1) on
//! top of the crates `client` and `authentication`. Options for features that are not implemented yet (schemas,
//! encryption, transactions) are rejected instead of ignored. The crate must not depend on the wire format or on the
//! server, even though both are in the same binary.
//!
//! Read first: [`client::Command`] and [`perf::Command`]. Unit tests are beside each module, and
//! `tests/e2e/test_tools.py` tests the real binary.
//!
//! - To change an option or an output line, start in the module of that command under `client`, `perf` or `tokens`.
//! - To change the JSON lines of `hulse tail` and `hulse publish`, start in the crate `json-record`. These
//!   commands and `hulse context` are tested in `tests/e2e/operations/test_everyday*.py`.
//! - To add a single-dash option with several letters (`-xy`), start in `options`.
//! - To change the connection, TLS and authentication options, including those that are rejected, start in `cli-common`.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "they panic when the pipe is closed: use `print_line` and `print_error`"
)]

pub mod client;
pub mod context;
mod failure;
pub mod lines;
mod options;
mod output;
pub mod perf;
mod rate_schedule;
mod runtime;
pub mod time;
pub mod tokens;
mod topic_argument;

use cli_common::{secret, terminal};

pub use cli_common::{chain, connection_args, contexts, sql};
pub use options::{expand_program_name, long_options};
pub use output::Output;
pub use terminal::{ContentOutput, aligned, escape_value, print_error, print_line, shell_word};
pub use topic_argument::{is_short_name, topic_in_home, topic_name_note};

#[cfg(test)]
mod tests {
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Client {
        #[command(flatten)]
        _arguments: crate::client::Arguments,
    }

    #[derive(Debug, Parser)]
    struct Perf {
        #[command(subcommand)]
        _command: crate::perf::Command,
    }

    #[test]
    fn unsupported_security_options_are_rejected() {
        for (option, expected) in [
            ("--encryption-key-name=key", "do not encrypt"),
            ("--proxy-url=pulsar+ssl://proxy:4443", "use the proxy's address as the service URL"),
            ("--use-keystore-tls", "openssl pkcs12"),
            ("--keystore-path=x.jks", "openssl pkcs12"),
        ] {
            let client = Client::try_parse_from(["client", option, "produce", "t", "-m", "x"]).unwrap_err();
            let perf = Perf::try_parse_from(["perf", "produce", "t", option]).unwrap_err();
            for error in [client.to_string(), perf.to_string()] {
                assert!(error.contains(expected), "{option}: {error}");
            }
        }
    }
}
