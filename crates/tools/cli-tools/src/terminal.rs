//! Standard output and standard error, whose reader may leave at any time: `hulse keys | head`.

use std::io::Write as _;

/// Prints a line, or several, to standard output. `false`: nobody reads it any more.
pub fn say(text: &str) -> bool {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}").and_then(|()| out.flush()).is_ok()
}

/// Prints a line, or several, to standard error. If nobody reads it there is nobody to tell.
pub fn complain(text: &str) {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}
