//! Prints to standard output and standard error without panicking when the pipe is closed, as in `hulse keys | head`.
//!
//! Names, properties and error messages come from a server, where any client may have chosen them. Their control
//! characters are escaped, so that they cannot move the cursor or send commands to the terminal.

use std::io::{self, IsTerminal as _, StdoutLock, Write};

use control_characters::escape_lines;
pub use control_characters::escape_value;

/// Prints `text` and a newline to standard output, with control characters other than newline and tab escaped. Returns
/// `false` if the write fails because the pipe is closed.
pub fn print_line(text: &str) -> bool {
    let mut out = io::stdout().lock();
    writeln!(out, "{}", escape_lines(text)).and_then(|()| out.flush()).is_ok()
}

/// Prints like [`print_line`] to standard error. Write errors are ignored, because there is nowhere to report them.
pub fn print_error(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{}", escape_lines(text));
}

/// Standard output for the contents of messages: a file or pipe gets them unchanged, and a terminal gets them escaped
/// as by [`print_line`]. Each write must be whole UTF-8 text, as that of `write!` is.
pub struct ContentOutput {
    out: StdoutLock<'static>,
    is_terminal: bool,
}

impl ContentOutput {
    pub fn lock() -> Self {
        let out = io::stdout().lock();
        ContentOutput { is_terminal: out.is_terminal(), out }
    }
}

impl Write for ContentOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.out.write(bytes);
        }
        self.out.write_all(escape_lines(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Formats rows of cells in aligned columns, with their control characters escaped.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<_>> = rows.iter().map(|row| row.iter().map(|cell| escape_value(cell)).collect()).collect();
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..rows.iter().map(Vec::len).max().unwrap_or(0)).map(width).collect();
    let mut out = String::new();
    for row in &rows {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        out.push_str(cells.join("  ").trim_end());
        out.push('\n');
    }
    out
}

/// Quotes a word for a suggested command line, unless a shell takes it as it is.
pub fn shell_word(word: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./:=@,".contains(letter);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", escape_value(word).replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_for_a_shell() {
        assert_eq!(["t/n", "a b", "it's", "$(x)", ""].map(shell_word), ["t/n", "'a b'", r"'it'\''s'", "'$(x)'", "''"]);
    }
}
