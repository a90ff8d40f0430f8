//! The patterns of policies. They are stored, so what is accepted here is what brokers of earlier releases can compile.

use patterns::Extent;
use regex::bytes::{Regex, RegexBuilder};

use crate::exception::{Code, Exception};

/// The most memory of one compiled pattern in RE2's syntax.
const MAX_COMPILED_BYTES: usize = 32 << 10;

const MAX_BYTES: usize = 4096;

/// The pattern of a policy.
pub(crate) enum Pattern {
    /// What cluster version 0.6 can store: RE2's syntax, and `^(?!EXCLUDED)REST`. It matches in linear time.
    Linear { wanted: Regex, excluded: Option<Regex> },
    /// A name does not match if the limit on backtracking is reached. RabbitMQ treats its own limit in the same way.
    Backtracking(patterns::Pattern),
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
            Pattern::Backtracking(pattern) => pattern.matches(name),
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
        check_length(text)?;
        let compiled = patterns::Pattern::backtracking(text, Extent::AnyPart);
        compiled.map(Pattern::Backtracking).map_err(|error| invalid(error.to_string()))
    }
}

/// Compiles a pattern in RE2's syntax. That can take milliseconds.
fn linear(text: &str) -> Result<Regex, Exception> {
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

fn invalid(why: impl Into<String>) -> Exception {
    Code::PreconditionFailed.because(why)
}

#[cfg(test)]
mod tests {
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
}
