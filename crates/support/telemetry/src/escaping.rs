//! Keeps the text that callers choose from forging lines or controlling a terminal, in the log and in the audit trail.

use std::fmt::{self, Write as _};

use control_characters::needs_escape;

/// Marks the end of a value that was cut.
pub const CUT: char = '…';

/// Returns the first `max_bytes` of a value, escaped.
pub fn escaped(value: fmt::Arguments<'_>, max_bytes: usize) -> String {
    let mut text = String::new();
    // A value whose formatting fails is kept as far as it got.
    let _ = Escaped::new(&mut text, max_bytes).write_fmt(value);
    text
}

/// Escapes one value, and cuts it.
pub struct Escaped<'a, W> {
    out: &'a mut W,
    /// `None` once the value has been cut.
    left_bytes: Option<usize>,
}

impl<'a, W> Escaped<'a, W> {
    pub fn new(out: &'a mut W, max_bytes: usize) -> Self {
        Self { out, left_bytes: Some(max_bytes) }
    }
}

impl<W: fmt::Write> fmt::Write for Escaped<'_, W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            let Some(left_bytes) = self.left_bytes else { break };
            self.left_bytes = left_bytes.checked_sub(character.len_utf8());
            match self.left_bytes {
                None => self.out.write_char(CUT)?,
                Some(_) if needs_escape(character) => write!(self.out, "{}", character.escape_default())?,
                Some(_) => self.out.write_char(character)?,
            }
        }
        Ok(())
    }
}
