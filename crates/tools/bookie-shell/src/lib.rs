//! `hulse shell`: operator commands for bookies and ledgers, compatible with `bookkeeper shell`.
//!
//! This crate contains the table of commands and options, the command-line parser ([`Invocation`]), the part of a
//! bookie's configuration that the commands need ([`Settings`]), and one module in `commands` for each group of
//! commands. The commands print the same lines as BookKeeper's shell. The crate must not depend on topics or cursors,
//! and it reads a bookie's files only through `bookie::inspect`.
//!
//! Read first: `table.rs`, then [`run`]. The tests in `tests/` run command lines against an in-memory metadata store,
//! bookie directories and real bookies, and compare the output.
//!
//! - To add a command or change its options, start in `table.rs`.
//! - To change what a command does or prints, start in its module under `commands`.

mod bookies;
mod client;
mod command_line;
mod commands;
mod console;
mod failure;
mod formats;
mod settings;
mod table;

pub use command_line::Invocation;
pub use commands::run;
pub use console::Console;
pub use failure::Failure;
pub use settings::{BadSetting, Settings};
