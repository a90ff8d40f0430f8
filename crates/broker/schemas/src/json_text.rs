//! Writes decoded values as JSON text, within a limit, because a few bytes can stand for very many values.

use std::fmt::{Display, Write as _};

use broker_types::iso;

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

/// Formats a time of the years from 0 on as ISO 8601 without a zone.
pub(crate) fn timestamp(unix_nanos: i128) -> Option<String> {
    // The calendar repeats after 400 years, and `iso` starts in 1970.
    const SHIFT_YEARS: u64 = 2000;
    const SHIFT_SECONDS: i128 = 5 * 146_097 * 86_400;
    let shifted = iso(((unix_nanos.div_euclid(1_000_000_000) + SHIFT_SECONDS) * 1000).try_into().ok()?);
    let (year, rest) = shifted.trim_end_matches('Z').split_once('-')?;
    let year = year.parse::<u64>().ok()?.checked_sub(SHIFT_YEARS)?;
    let text = format!("{year:04}-{rest}.{:09}", unix_nanos.rem_euclid(1_000_000_000));
    Some(text.trim_end_matches('0').trim_end_matches('.').to_owned())
}
