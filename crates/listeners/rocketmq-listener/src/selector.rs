//! Filters in RocketMQ's subset of SQL92, over the properties of a message. No I/O.
//!
//! A property that is missing, or is not the number that it is compared with, makes its comparison *unknown*, as `NULL`
//! does in SQL. A message matches only if the whole condition is true.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use crate::wire::Properties;

/// The limits of a filter, which is applied to thousands of messages for one pull.
const MAX_BYTES: usize = 64 << 10;
const MAX_PREDICATES: usize = 256;
const MAX_DEPTH: usize = 32;

/// The operators, each before those that it begins with, and the orders for which they hold.
const COMPARISONS: [(&str, &[Ordering]); 6] = [
    ("<>", &[Ordering::Less, Ordering::Greater]),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("=", &[Ordering::Equal]),
    ("<", &[Ordering::Less]),
    (">", &[Ordering::Greater]),
];

const KEYWORDS: [&str; 9] = ["AND", "OR", "NOT", "IS", "IN", "BETWEEN", "CONTAINS", "STARTSWITH", "ENDSWITH"];

/// A parsed filter.
#[derive(Debug)]
pub(crate) struct Selector(Condition);

#[derive(Debug)]
enum Condition {
    Any(Vec<Condition>),
    All(Vec<Condition>),
    Not(Box<Condition>),
    IsNull(Operand),
    Equal(Operand, Operand),
    /// Compares as numbers.
    Ordered(Operand, &'static [Ordering], Operand),
    In(Operand, BTreeSet<String>),
    Has(Operand, TextTest, String),
}

type TextTest = fn(&str, &str) -> bool;

#[derive(Clone, Debug)]
enum Operand {
    Property(String),
    Text(String),
    Number(String),
    Boolean(bool),
    Null,
}

struct Parser<'a> {
    /// It never begins with white space.
    rest: &'a str,
    predicates: usize,
}

/// The error is what was expected.
type Parsed<T> = Result<T, &'static str>;

impl Selector {
    pub(crate) fn parse(text: &str) -> Result<Selector, String> {
        if text.len() > MAX_BYTES {
            return Err(format!("the SQL92 filter is longer than {MAX_BYTES} bytes"));
        }
        let mut parser = Parser { rest: text.trim_start(), predicates: 0 };
        let expected = match parser.disjunction(0) {
            Ok(condition) if parser.rest.is_empty() => return Ok(Selector(condition)),
            Ok(_) => "AND, OR or the end",
            Err(expected) => expected,
        };
        Err(format!("cannot parse the SQL92 filter at byte {}: expected {expected}", text.len() - parser.rest.len()))
    }

    pub(crate) fn matches(&self, properties: &Properties) -> bool {
        self.0.evaluate(properties) == Some(true)
    }
}

impl Condition {
    /// `None` is unknown.
    fn evaluate(&self, of: &Properties) -> Option<bool> {
        let combine = |parts: &[Condition], decisive: bool| {
            let mut outcome = Some(!decisive);
            for part in parts {
                match part.evaluate(of) {
                    Some(value) if value == decisive => return Some(decisive),
                    Some(_) => {}
                    None => outcome = None,
                }
            }
            outcome
        };
        Some(match self {
            Condition::Any(parts) => combine(parts, true)?,
            Condition::All(parts) => combine(parts, false)?,
            Condition::Not(inner) => !inner.evaluate(of)?,
            Condition::IsNull(operand) => operand.text(of).is_none(),
            Condition::Equal(Operand::Boolean(value), other) | Condition::Equal(other, Operand::Boolean(value)) => {
                other.text(of)?.eq_ignore_ascii_case("true") == *value
            }
            Condition::Equal(Operand::Number(number), other) | Condition::Equal(other, Operand::Number(number)) => {
                compare(number, other.text(of)?)?.is_eq()
            }
            Condition::Equal(left, right) => left.text(of)? == right.text(of)?,
            Condition::Ordered(left, orders, right) => orders.contains(&compare(left.text(of)?, right.text(of)?)?),
            Condition::In(operand, texts) => texts.contains(operand.text(of)?),
            Condition::Has(operand, test, part) => test(operand.text(of)?, part),
        })
    }

    fn negated_if(self, is_negated: bool) -> Condition {
        if is_negated { Condition::Not(Box::new(self)) } else { self }
    }
}

impl Operand {
    fn text<'a>(&'a self, properties: &'a Properties) -> Option<&'a str> {
        match self {
            Operand::Property(name) => properties.get(name),
            Operand::Text(text) | Operand::Number(text) => Some(text),
            Operand::Boolean(value) => Some(if *value { "true" } else { "false" }),
            Operand::Null => None,
        }
    }
}

/// Integers are compared exactly, because ids exceed the precision of a float.
fn compare(left: &str, right: &str) -> Option<Ordering> {
    match (left.parse::<i64>(), right.parse::<i64>()) {
        (Ok(left), Ok(right)) => Some(left.cmp(&right)),
        _ => left.parse::<f64>().ok()?.partial_cmp(&right.parse().ok()?),
    }
}

impl<'a> Parser<'a> {
    fn disjunction(&mut self, depth: usize) -> Parsed<Condition> {
        let conjunction = |parser: &mut Self| parser.list("AND", |parser| parser.factor(depth)).map(Condition::All);
        self.list("OR", conjunction).map(Condition::Any)
    }

    fn factor(&mut self, depth: usize) -> Parsed<Condition> {
        if depth > MAX_DEPTH {
            Err("at most 32 levels of nesting")
        } else if self.take("NOT") {
            Ok(Condition::Not(Box::new(self.factor(depth + 1)?)))
        } else if self.take("(") {
            let inner = self.disjunction(depth + 1)?;
            self.require(")").map(|()| inner)
        } else {
            self.predicate()
        }
    }

    fn predicate(&mut self) -> Parsed<Condition> {
        self.predicates += 1;
        if self.predicates > MAX_PREDICATES {
            return Err("at most 256 comparisons");
        }
        let left = self.operand()?;
        if let Some((symbol, orders)) = COMPARISONS.into_iter().find(|(symbol, _)| self.take(symbol)) {
            return match (symbol, self.operand()?) {
                ("=" | "<>", right) => Ok(Condition::Equal(left, right).negated_if(symbol == "<>")),
                (_, right @ (Operand::Property(_) | Operand::Number(_))) => Ok(Condition::Ordered(left, orders, right)),
                _ => Err("a number before this"),
            };
        }
        let (is_null_test, is_negated) = (self.take("IS"), self.take("NOT"));
        let condition = if is_null_test {
            self.require("NULL")?;
            Condition::IsNull(left)
        } else if self.take("BETWEEN") {
            let low = Condition::Ordered(left.clone(), &[Ordering::Greater, Ordering::Equal], self.operand()?);
            self.require("AND")?;
            Condition::All(vec![low, Condition::Ordered(left, &[Ordering::Less, Ordering::Equal], self.operand()?)])
        } else if self.take("IN") {
            self.require("(")?;
            let texts = self.list(",", Self::quoted)?;
            self.require(")")?;
            Condition::In(left, texts.into_iter().collect())
        } else if self.take("CONTAINS") {
            Condition::Has(left, |text, part| text.contains(part), self.quoted()?)
        } else if self.take("STARTSWITH") {
            Condition::Has(left, |text, part| text.starts_with(part), self.quoted()?)
        } else if self.take("ENDSWITH") {
            Condition::Has(left, |text, part| text.ends_with(part), self.quoted()?)
        } else if matches!(left, Operand::Property(_) | Operand::Boolean(_)) && !is_negated {
            Condition::Equal(left, Operand::Boolean(true))
        } else {
            return Err("a comparison");
        };
        Ok(condition.negated_if(is_negated))
    }

    fn operand(&mut self) -> Parsed<Operand> {
        if self.rest.starts_with('\'') {
            return self.quoted().map(Operand::Text);
        }
        let is_numeric = |char: char| char.is_ascii_digit() || "+-.".contains(char);
        if self.rest.starts_with(is_numeric) {
            let token = self.leading(|char| is_numeric(char) || "eElL".contains(char));
            let number = token.strip_suffix(['l', 'L']).unwrap_or(token);
            number.parse::<f64>().map_err(|_| "a number")?;
            self.skip(token.len());
            return Ok(Operand::Number(number.to_owned()));
        }
        let word = self.word();
        let operand = match word.to_ascii_uppercase().as_str() {
            "TRUE" => Operand::Boolean(true),
            "FALSE" => Operand::Boolean(false),
            "NULL" => Operand::Null,
            upper if upper.is_empty() || KEYWORDS.contains(&upper) => return Err("a property or a value"),
            _ => Operand::Property(word.to_owned()),
        };
        self.skip(word.len());
        Ok(operand)
    }

    /// Two quotes in a row stand for one.
    fn quoted(&mut self) -> Parsed<String> {
        let mut parts = Vec::new();
        while parts.is_empty() || self.rest.starts_with('\'') {
            let inside = self.rest.strip_prefix('\'').and_then(|rest| rest.split_once('\''));
            let (part, rest) = inside.ok_or("a text in single quotes")?;
            parts.push(part);
            self.rest = rest;
        }
        self.skip(0);
        Ok(parts.join("'"))
    }

    fn list<T>(&mut self, separator: &str, item: impl Fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.take(separator) {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn require(&mut self, token: &'static str) -> Parsed<()> {
        if self.take(token) { Ok(()) } else { Err(token) }
    }

    /// Skips a keyword or a symbol if it comes next.
    fn take(&mut self, token: &str) -> bool {
        let word = self.word();
        let is_next = if word.is_empty() { self.rest.starts_with(token) } else { word.eq_ignore_ascii_case(token) };
        if is_next {
            self.skip(token.len());
        }
        is_next
    }

    fn word(&self) -> &'a str {
        self.leading(|char| char.is_ascii_alphanumeric() || "_$".contains(char))
    }

    fn leading(&self, belongs: impl Fn(char) -> bool) -> &'a str {
        &self.rest[..self.rest.find(|char| !belongs(char)).unwrap_or(self.rest.len())]
    }

    fn skip(&mut self, bytes: usize) {
        self.rest = self.rest[bytes..].trim_start();
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn evaluate(text: &str) -> Option<bool> {
        let all = [("a", "10"), ("order", "9007199254740993"), ("s", "it's"), ("t", "True"), ("TAGS", "x")];
        let properties = Properties(all.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect());
        Selector::parse(text).unwrap_or_else(|error| panic!("{text}: {error}")).0.evaluate(&properties)
    }

    #[test]
    fn conditions_are_true_false_or_unknown() {
        let true_ones = "a>9; a = 1e1; -1.5 < a; a<order; order > 9007199254740992L; s = 'it''s'; t; t = TRUE; \
                         a between 1 and 10 AND TAGS in ('y', 'x'); m IS NULL; s is not null; s STARTSWITH 'it'; \
                         s not contains 'z'; m > 1 OR a >= 10; a = 10 or a = 1 and a = 2";
        let false_ones = "a <> 10; a = '10.0'; a not between 1 and 10; NOT a <= 10; s ENDSWITH 'it'; m > 1 AND a < 1; \
                          (a = 10 or a = 1) and a = 2; TAGS NOT IN ('x'); FALSE";
        let unknown_ones = "m > 1; NOT (m = 'x'); m <> 'x'; m NOT IN ('x'); s > 1; m > 1 OR a < 1; A = 10";
        for (texts, expected) in [(true_ones, Some(true)), (false_ones, Some(false)), (unknown_ones, None)] {
            texts.split(';').for_each(|text| assert_eq!(evaluate(text), expected, "{text}"));
        }
    }

    #[test]
    fn malformed_and_excessive_filters_are_refused() {
        let (deep, wide) = ("(".repeat(10_000), ["a"; 300].join(" or "));
        for text in ["", "*", "a >", "a > 'x'", "a = 'x", "(a", "a in ()", "a b", "1", "a = 1-", "and", &deep, &wide] {
            assert!(Selector::parse(text).is_err(), "{text}");
        }
        assert_eq!(Selector::parse("a IS 1").unwrap_err(), "cannot parse the SQL92 filter at byte 5: expected NULL");
    }

    #[test]
    fn random_conditions_follow_three_valued_logic() {
        /// Returns a condition and its value: 0 is false, 1 unknown and 2 true.
        fn condition(random: &mut StdRng, depth: u8) -> (String, usize) {
            if depth == 0 {
                let (text, value) = [("a < 1", 0), ("m = 1", 1), ("a BETWEEN 1 AND 20", 2)].choose(random).unwrap();
                return (text.to_string(), *value);
            }
            let ((left, one), (right, other)) = (condition(random, depth - 1), condition(random, depth - 1));
            match random.random_range(0..3) {
                0 => (format!("NOT ({left})"), 2 - one),
                1 => (format!("{left} AND {right}"), one.min(other)),
                _ => (format!("({left} OR {right})"), one.max(other)),
            }
        }
        for seed in 0..300 {
            let (text, value) = condition(&mut StdRng::seed_from_u64(seed), 3);
            assert_eq!(evaluate(&text), [Some(false), None, Some(true)][value], "{text}");
        }
    }
}
