//! The regular expressions with which users select names, such as topics, namespaces and URLs. It knows no kind of name.
//!
//! The dialect is what Java, RE2 and PCRE have in common, with `\Q…\E`, look-around and atomic groups. Patterns come from
//! strangers, so their memory and the steps of a match are bounded. Compiling can still take milliseconds.
//!
//! Read first: [`Pattern`]. A pattern in RE2's syntax matches in linear time, and only the others use `backtracking`.
//! The tests are in `tests`.

mod backtracking;
#[cfg(test)]
mod tests;

use regex_automata::Input;
use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_automata::util::syntax;
use thiserror::Error;

/// The most memory of a compiled pattern, unless its user chooses another limit.
const MAX_COMPILED_BYTES: usize = 1 << 20;

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub struct Pattern(Engine);

#[derive(Clone, Debug)]
enum Engine {
    Linear(Regex),
    Backtracking(backtracking::Bounded),
}

/// How much of a name a pattern must match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    Whole,
    AnyPart,
}

/// Why a pattern cannot be compiled.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PatternError {
    #[error("expected a regular expression: {0}")]
    Invalid(String),
    /// The pattern may be valid for another engine.
    #[error("{0}")]
    Unsupported(String),
    #[error("the pattern is too large: use fewer counted repetitions, or split it")]
    TooLarge,
}

/// A match has reached the limit on backtracking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the pattern needs too much backtracking: use fewer repetitions beside its look-around")]
pub struct Undecided;

impl Pattern {
    /// Compiles a pattern that must match all of a name.
    pub fn whole(text: &str) -> Result<Pattern, PatternError> {
        Self::compile(text, Extent::Whole, MAX_COMPILED_BYTES)
    }

    /// `max_bytes` limits a pattern in RE2's syntax. The others have a fixed limit on their length.
    pub fn compile(text: &str, extent: Extent, max_bytes: usize) -> Result<Pattern, PatternError> {
        let plain = without_quotes(text);
        let linear = with_ascii_escapes(&plain, WordBoundary::Ascii);
        // It is parsed alone first, because the group around it would make `a)(b` valid.
        if syntax::parse(&linear).is_err() {
            return Self::backtracking(&plain, extent);
        }
        let config = Regex::config().nfa_size_limit(Some(max_bytes)).which_captures(WhichCaptures::Implicit);
        match Regex::builder().configure(config.onepass(false)).build(&extent.around(&linear)) {
            Ok(regex) => Ok(Pattern(Engine::Linear(regex))),
            Err(error) => match error.syntax_error() {
                Some(syntax) => Err(PatternError::Invalid(syntax.to_string())),
                None => Err(PatternError::TooLarge),
            },
        }
    }

    /// Compiles a pattern without `\Q…\E` for the backtracking engine, whether or not it needs that.
    pub fn backtracking(text: &str, extent: Extent) -> Result<Pattern, PatternError> {
        let text = with_ascii_escapes(text, WordBoundary::Unicode);
        backtracking::Bounded::compile(&text, extent).map(|bounded| Pattern(Engine::Backtracking(bounded)))
    }

    /// Whether the name is known to match. Use [`Self::matcher`] where a name that is left out does harm.
    pub fn matches(&self, name: &str) -> bool {
        match &self.0 {
            Engine::Linear(regex) => regex.is_match(name),
            Engine::Backtracking(bounded) => bounded.decide(name) == Ok(true),
        }
    }

    /// Returns a function that tells whether a name matches. The scratch memory of a linear search belongs to the
    /// function, so the pattern does not grow when it is used.
    pub fn matcher(&self) -> impl FnMut(&str) -> Result<bool, Undecided> {
        let mut scratch = None;
        move |name| match &self.0 {
            Engine::Linear(regex) => {
                let scratch = scratch.get_or_insert_with(|| regex.create_cache());
                Ok(regex.search_half_with(scratch, &Input::new(name).earliest(true)).is_some())
            }
            Engine::Backtracking(bounded) => bounded.decide(name),
        }
    }

    /// Whether the pattern has RE2's syntax. Then a match takes time in proportion to the name and [`Self::memory_bytes`].
    pub fn is_linear(&self) -> bool {
        matches!(self.0, Engine::Linear(_))
    }

    /// Returns the memory of the pattern, which is an estimate unless it is linear.
    pub fn memory_bytes(&self) -> usize {
        match &self.0 {
            Engine::Linear(regex) => regex.memory_usage(),
            Engine::Backtracking(bounded) => bounded.memory_bytes(),
        }
    }
}

impl Extent {
    fn around(self, text: &str) -> String {
        match self {
            Extent::Whole => format!(r"\A(?:{text})\z"),
            Extent::AnyPart => text.to_owned(),
        }
    }
}

/// The letters that `\b` knows. The backtracking engine has only Unicode's.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WordBoundary {
    Ascii,
    Unicode,
}

/// Rewrites the escapes that mean something else to the libraries than to Java, RE2 and PCRE. The Unicode forms of `\w`,
/// `\d` and `\s` would also take a hundred times the memory.
fn with_ascii_escapes(pattern: &str, boundary: WordBoundary) -> String {
    let (mut ascii, mut rest) = (String::with_capacity(pattern.len()), pattern);
    while let Some((before, after)) = rest.split_once('\\') {
        let (escaped, after) = split_first(after);
        ascii.push_str(before);
        match escaped {
            "w" => ascii.push_str("[[:word:]]"),
            "W" => ascii.push_str("[[:^word:]]"),
            "d" => ascii.push_str("[[:digit:]]"),
            "D" => ascii.push_str("[[:^digit:]]"),
            "s" => ascii.push_str("[[:space:]]"),
            "S" => ascii.push_str("[[:^space:]]"),
            "h" => ascii.push_str(r"[\t\p{Zs}]"),
            "H" => ascii.push_str(r"[^\t\p{Zs}]"),
            "<" => ascii.push_str(r"\x3C"),
            ">" => ascii.push_str(r"\x3E"),
            "b" | "B" if boundary == WordBoundary::Ascii => ascii.extend([r"(?-u:\", escaped, ")"]),
            _ => ascii.extend([r"\", escaped]),
        }
        rest = after;
    }
    ascii + rest
}

/// Replaces `\Q…\E` quoting, which the libraries do not support, with escaped text.
fn without_quotes(pattern: &str) -> String {
    let (mut plain, mut rest) = (String::with_capacity(pattern.len()), pattern);
    while let Some((before, after)) = rest.split_once('\\') {
        let (escaped, after) = split_first(after);
        plain.push_str(before);
        if escaped == "Q" {
            let (quoted, unquoted) = after.split_once(r"\E").unwrap_or((after, ""));
            plain.push_str(&regex::escape(quoted));
            rest = unquoted;
        } else {
            plain.extend([r"\", escaped]);
            rest = after;
        }
    }
    plain + rest
}

fn split_first(text: &str) -> (&str, &str) {
    text.split_at(text.chars().next().map_or(0, char::len_utf8))
}
