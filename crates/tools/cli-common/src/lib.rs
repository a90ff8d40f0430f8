//! What the command-line tools of both workspaces have in common: the options that name a cluster, and printing.
//!
//! It must not depend on more than `client`, because `hulse-sql` is built from it too. Read
//! [`connection_args::ConnectionArgs`] first. The tests are beside each module.
//!
//! **Invariant:** a tool that is given a cluster never talks to `localhost` instead.

pub mod connection_args;
pub mod contexts;
pub mod secret;
pub mod sql;
pub mod terminal;

use std::error::Error;

/// Formats an error and its causes on one line, outermost first. A cause is skipped if the text already ends with it.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let line = inner.to_string();
        if !text.ends_with(&line) {
            text.push_str(": ");
            text.push_str(&line);
        }
        cause = inner.source();
    }
    text
}
