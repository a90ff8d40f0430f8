//! Prints to standard output and standard error without panicking when the pipe is closed, as in `hulse keys | head`.

use std::io::Write as _;

/// Prints `text` and a newline to standard output. Returns `false` if the write fails because the pipe is closed.
pub fn print_line(text: &str) -> bool {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}").and_then(|()| out.flush()).is_ok()
}

/// Prints `text` and a newline to standard error. Write errors are ignored, because there is nowhere to report them.
pub fn print_error(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}
