//! Patterns with look-around or atomic groups, and the limits that make them safe.

use fancy_regex::{Assertion, Expr, Regex, RegexBuilder};

use crate::{Extent, PatternError, Undecided};

const MAX_TEXT_BYTES: usize = 64 << 10;

/// The most memory of one part of a pattern that is compiled separately, and of the cache of its searches.
const MAX_PART_BYTES: usize = 32 << 10;

const MAX_BACKTRACKS: usize = 10_000;

/// The most [`weight`] of a pattern. That bounds the steps forward between two steps back.
const MAX_WEIGHT: usize = 1024;

/// The weight of what may be compiled separately, such as a class of characters.
const PART_WEIGHT: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct Bounded {
    regex: Regex,
    weight: usize,
}

impl Bounded {
    pub(crate) fn compile(text: &str, extent: Extent) -> Result<Bounded, PatternError> {
        let unsupported =
            || PatternError::Unsupported(r"a pattern cannot have back-references, conditions, \G or \K".to_owned());
        if text.len() > MAX_TEXT_BYTES {
            return Err(PatternError::TooLarge);
        }
        // The parser panics at a condition that is not closed.
        if text.contains("(?(") {
            return Err(unsupported());
        }
        let tree = Expr::parse_tree(text).map_err(|error| PatternError::Invalid(error.to_string()))?;
        let weight = weight(&tree.expr).ok_or_else(unsupported)?;
        if weight > MAX_WEIGHT {
            return Err(PatternError::TooLarge);
        }
        let compiled = RegexBuilder::new(&extent.around(text))
            .backtrack_limit(MAX_BACKTRACKS)
            .delegate_size_limit(MAX_PART_BYTES)
            .delegate_dfa_size_limit(MAX_PART_BYTES)
            .build();
        Ok(Bounded { regex: compiled.map_err(|error| PatternError::Unsupported(error.to_string()))?, weight })
    }

    pub(crate) fn decide(&self, name: &str) -> Result<bool, Undecided> {
        self.regex.is_match(name).map_err(|_| Undecided)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.weight.div_ceil(PART_WEIGHT) * 2 * MAX_PART_BYTES
    }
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
