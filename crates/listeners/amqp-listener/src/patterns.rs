//! The regular expressions of clients. Their memory and the steps of a match are bounded. No I/O.

use fancy_regex::{Assertion, Expr};
use regex::bytes::{Regex, RegexBuilder};

use crate::exception::{Code, Exception};

/// The most memory of one compiled pattern, or of one part of a pattern with look-around.
const MAX_COMPILED_BYTES: usize = 32 << 10;

const MAX_BYTES: usize = 4096;

/// A name does not match if this many steps back do not decide it. RabbitMQ treats its own limit in the same way.
const MAX_BACKTRACKS: usize = 10_000;

/// The most [`weight`] of a pattern with look-around. That bounds the steps forward between two steps back.
const MAX_WEIGHT: usize = 1024;

/// The weight of what may be compiled separately, such as a class of characters.
const PART_WEIGHT: usize = 16;

/// The pattern of a policy.
pub(crate) enum Pattern {
    /// What cluster version 0.6 can store: RE2's syntax, and `^(?!EXCLUDED)REST`. It matches in linear time.
    Linear {
        wanted: Regex,
        excluded: Option<Regex>,
    },
    Backtracking(fancy_regex::Regex),
}

impl Pattern {
    /// This can take milliseconds.
    pub(crate) fn compile(text: &str) -> Result<Pattern, Exception> {
        Self::compile_linear(text).or_else(|_| Self::compile_backtracking(text))
    }

    pub(crate) fn matches(&self, name: &str) -> bool {
        match self {
            Pattern::Linear { wanted, excluded } => {
                wanted.is_match(name.as_bytes()) && !excluded.iter().any(|excluded| excluded.is_match(name.as_bytes()))
            }
            Pattern::Backtracking(regex) => regex.is_match(name).unwrap_or(false),
        }
    }

    fn compile_linear(text: &str) -> Result<Pattern, Exception> {
        let split = text.strip_prefix("^(?!").and_then(|rest| rest.split_once(')'));
        Ok(match split.filter(|(excluded, rest)| !excluded.contains('(') && !rest.contains('|')) {
            Some((excluded, rest)) => Pattern::Linear {
                wanted: linear(&format!("^{rest}"))?,
                excluded: Some(linear(&format!("^(?:{excluded})"))?),
            },
            None => Pattern::Linear { wanted: linear(text)?, excluded: None },
        })
    }

    fn compile_backtracking(text: &str) -> Result<Pattern, Exception> {
        let unsupported = || invalid("a pattern cannot have back-references, conditions, \\G or \\K");
        let malformed = |error: fancy_regex::Error| invalid(format!("expected a regular expression: {error}"));
        check_length(text)?;
        // The parser panics at a condition that is not closed.
        if text.contains("(?(") {
            return Err(unsupported());
        }
        let text = with_ascii_classes(text);
        if weight(&Expr::parse_tree(&text).map_err(malformed)?.expr).ok_or_else(unsupported)? > MAX_WEIGHT {
            return Err(invalid("the pattern is too large: split it between several policies"));
        }
        let compiled = fancy_regex::RegexBuilder::new(&text)
            .backtrack_limit(MAX_BACKTRACKS)
            .delegate_size_limit(MAX_COMPILED_BYTES)
            .delegate_dfa_size_limit(MAX_COMPILED_BYTES)
            .build();
        compiled.map(Pattern::Backtracking).map_err(malformed)
    }
}

/// Compiles a pattern in RE2's syntax. That can take milliseconds.
pub(crate) fn linear(text: &str) -> Result<Regex, Exception> {
    check_length(text)?;
    let compiled = RegexBuilder::new(text)
        .unicode(false)
        .size_limit(MAX_COMPILED_BYTES)
        .dfa_size_limit(MAX_COMPILED_BYTES)
        .build();
    compiled.map_err(|error| invalid(format!("expected a pattern in RE2's syntax: {error}")))
}

fn check_length(text: &str) -> Result<(), Exception> {
    if text.len() > MAX_BYTES { Err(invalid(format!("a pattern has at most {MAX_BYTES} bytes"))) } else { Ok(()) }
}

/// In RabbitMQ, `\w`, `\d` and `\s` know only ASCII. The library's own classes would also exceed the memory of a pattern.
/// `\<` and `\>` are literals there, and not the edges of a word.
fn with_ascii_classes(text: &str) -> String {
    let mut rewritten = String::new();
    let mut is_escaped = false;
    for character in text.chars() {
        let class = match character.to_ascii_lowercase() {
            'w' if is_escaped => Some("word"),
            'd' if is_escaped => Some("digit"),
            's' if is_escaped => Some("space"),
            _ => None,
        };
        match class {
            Some(class) => {
                rewritten.pop();
                rewritten.extend(["[[:", if character.is_ascii_uppercase() { "^" } else { "" }, class, ":]]"]);
            }
            None if is_escaped && character == '<' => rewritten.push_str("x3C"),
            None if is_escaped && character == '>' => rewritten.push_str("x3E"),
            None => rewritten.push(character),
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    rewritten
}

/// Returns the size of an expression with its counted repetitions written out, or `None` if it is not supported.
fn weight(expression: &Expr) -> Option<usize> {
    match expression {
        Expr::Empty
        | Expr::Any { .. }
        | Expr::Assertion(Assertion::StartText | Assertion::EndText)
        | Expr::Literal { casei: false, .. } => Some(1),
        Expr::Assertion(_) | Expr::Literal { .. } | Expr::Delegate { .. } => Some(PART_WEIGHT),
        Expr::Concat(parts) | Expr::Alt(parts) => {
            parts.iter().try_fold(0usize, |sum, part| Some(sum.saturating_add(weight(part)?)))
        }
        Expr::Group(inner) => Some(weight(inner)?.saturating_add(1)),
        Expr::LookAround(inner, _) | Expr::AtomicGroup(inner) => Some(weight(inner)?.saturating_add(PART_WEIGHT)),
        Expr::Repeat { child, lo, hi, .. } => {
            let count = if *hi == usize::MAX { *lo } else { *hi.max(lo) };
            Some(weight(child)?.saturating_mul(count.max(1)))
        }
        _ => None,
    }
}

fn invalid(why: impl Into<String>) -> Exception {
    Code::PreconditionFailed.because(why)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;

    use super::*;

    #[test]
    fn a_pattern_may_look_ahead_and_behind() {
        for (text, is_linear, matching, others) in [
            (r"^(?!amq\.).*", true, &["q", "my.amq."][..], &["amq.gen"][..]),
            (r"^(?!(sys\.)|(.*_tmp_)).*", false, &["orders", "a.sys.b", "größe"], &["sys.log", "a_tmp_b"]),
            (r"(?<!x)\<a[\>]", false, &["<a>"], &["a>", "x<a>"]),
            (r"(?<!\.dlq)$", false, &["jobs"], &["jobs.dlq"]),
            (r"^(?=.*\d)[\w.]+\\d?$", false, &[r"a.1\"], &[r"a\", r"ä1\", r"a\1"]),
            (r"^(?!\D)\S+\s\W$", true, &["1a ."], &["a1 .", "1a b"]),
            (r"^(?=\S)\D+\s\W$", false, &["ab ."], &["1a .", "ab c"]),
            (r"(?i)^(?!(TMP|x))\w{2,8}$", false, &["Jobs"], &["tmp1", "j"]),
        ] {
            let pattern = Pattern::compile(text).unwrap();
            assert_eq!(matches!(pattern, Pattern::Linear { .. }), is_linear, "{text}");
            assert!(matching.iter().all(|name| pattern.matches(name)), "{text}");
            assert!(!others.iter().any(|name| pattern.matches(name)), "{text}");
        }
    }

    #[test]
    fn the_steps_of_a_match_are_bounded() {
        let exponential = Pattern::compile("^(?:(?=a)a|a)*b|a$").unwrap();
        assert!(exponential.matches("aaa") && !exponential.matches(&"a".repeat(255)));
        for refused in ["(?:(?:(?=a)){9999}){9999}", "(?:(?=a)){0,99999}", r"(a)\1", "(?(", "(?<=a+)", "(?=a"] {
            assert!(Pattern::compile(refused).is_err(), "{refused}");
        }
    }

    /// A policy is matched in tasks whose panic ends the process.
    #[test]
    #[ignore = "long"]
    fn no_drawn_pattern_panics() {
        let parts = "(?= (?! (?<= (?<! (?> ( (?i) (?x) (?# ) ) ) ) | * + ? {2} {0,2} { [ ] ^ $ . \\ \\b \\w \\x a ä";
        let parts = Vec::from_iter(parts.split(' '));
        let mut random = StdRng::seed_from_u64(0);
        let mut backtracking = 0;
        for _ in 0..20_000 {
            let text = String::from_iter((0..5).map(|_| *parts.choose(&mut random).unwrap()));
            if let Ok(pattern) = Pattern::compile_backtracking(&format!("{text}(?!b)")) {
                backtracking += ["", "a", "äa ä"].iter().filter(|name| pattern.matches(name)).count();
            }
        }
        assert!(backtracking > 100, "{backtracking}");
    }
}
