//! `hulse shell`: what an operator asks about bookies and ledgers, with the commands of the original's `bookkeeper shell`.
//!
//! Lives here: the table of commands and their options ([`Invocation`] reads a command line against it), what the shell needs
//! of a bookie's configuration ([`Settings`]), and one module of `commands` for each group of them, which prints the
//! original's lines.
//! Must never know: topics and cursors; how a bookie keeps its log, but through the reading door of the room `bookie`.
//! Read first: `table.rs`, then [`run`].
//! Tests: `tests/` (command lines against a metadata store in memory, as tables of what is printed).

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
