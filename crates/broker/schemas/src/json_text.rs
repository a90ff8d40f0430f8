//! Writes decoded values as JSON text, within a limit, because a few bytes can stand for very many values.

use std::fmt::{Display, Write as _};

/// The text so far. Each method adds the comma that it needs, and returns `None` beyond the limit.
pub(crate) struct JsonText {
    text: String,
    max_bytes: usize,
}

impl JsonText {
    pub(crate) fn for_input(input: &[u8]) -> Self {
        Self { text: String::new(), max_bytes: (1024 + 64 * input.len()).min(32 << 20) }
    }

    /// Adds a value that needs no quotes, or an opening bracket.
    pub(crate) fn raw(&mut self, value: impl Display) -> Option<()> {
        let is_first = self.text.is_empty() || self.text.ends_with(['{', '[', ':']);
        write!(self.text, "{}{value}", if is_first { "" } else { "," })
            .ok()
            .filter(|()| self.text.len() <= self.max_bytes)
    }

    pub(crate) fn string(&mut self, text: &str) -> Option<()> {
        self.raw(serde_json::to_string(text).ok()?)
    }

    pub(crate) fn float(&mut self, number: f64) -> Option<()> {
        match serde_json::Number::from_f64(number) {
            Some(finite) => self.raw(finite),
            None => self.string(&number.to_string().replace("inf", "Infinity")),
        }
    }

    pub(crate) fn name(&mut self, name: &str) -> Option<()> {
        self.string(name)?;
        self.close(':')
    }

    pub(crate) fn close(&mut self, symbol: char) -> Option<()> {
        self.text.push(symbol);
        (self.text.len() <= self.max_bytes).then_some(())
    }

    pub(crate) fn finish(self) -> String {
        self.text
    }
}
