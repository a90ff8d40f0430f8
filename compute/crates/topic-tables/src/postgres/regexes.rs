//! PostgreSQL's regular expressions, on the engine of the `regex` crate.
//!
//! Both find a match at the same start. The engine then takes the first way to match, and PostgreSQL the longest.
//! That is the same unless the pattern has alternatives or repeats a group, and only then is a longer match sought.

use std::cell::OnceCell;
use std::ops::Range;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray as _, Int32Array, ListBuilder, StringArray, StringBuilder};
use datafusion::arrow::datatypes::DataType::{self, Int32, Utf8};
use datafusion::common::{Result, exec_datafusion_err, exec_err, not_impl_err};
use datafusion::logical_expr::{Expr, Operator, binary_expr, lit};
use regex::{Captures, Regex};

use super::casts::strict;
use super::kernel::{kernel, pairwise};
use super::operators::{Scope, take};
use super::regex_syntax::Pattern;
use crate::text::is_text;

/// The whole match, followed by the groups.
type Groups = Vec<Option<Range<usize>>>;

pub(crate) struct Matcher {
    pattern: Pattern,
    first: Regex,
    /// The variants of [`Matcher::exactly`], which are compiled when they are needed.
    anchored: [OnceCell<Regex>; 8],
}

impl Scope<'_> {
    pub(super) fn regex_function(&self, name: &str, arguments: &mut [Expr], types: &[DataType]) -> Result<Expr> {
        if !types.iter().all(|of| is_text(of) || of.is_null()) {
            return not_impl_err!("{name} takes only text: for a start position, use substr");
        }
        let mut texts = arguments.iter_mut().map(|one| self.cast(take(one), &Utf8)).collect::<Result<Vec<_>>>()?;
        let count = if name == "regexp_replace" { 4 } else { 3 };
        texts.extend((texts.len() < count).then(|| lit("")));
        if texts.len() != count {
            return not_impl_err!("{name} is not supported with these arguments");
        }
        Ok(match name {
            "regexp_like" => {
                let text = texts.remove(0);
                binary_expr(text, Operator::RegexMatch, translated(texts))
            }
            "regexp_replace" => kernel(name, texts, Utf8, |arrays| {
                Ok(Arc::new(StringArray::from(rows(arrays, |matcher, row| matcher.replace(row[0], row[2]).map(Some))?)))
            }),
            "regexp_count" => kernel(name, texts, Int32, |arrays| {
                let counts = rows(arrays, |matcher, row| {
                    matcher.matches(row[0], 0).try_fold(0, |count, found| found.map(|_| count + 1)).map(Some)
                });
                Ok(Arc::new(Int32Array::from(counts?)))
            }),
            "regexp_instr" => kernel(name, texts, Int32, |arrays| {
                let positions = rows(arrays, |matcher, row| {
                    let before = matcher.first.find(row[0]).map(|found| &row[0][..found.start()]);
                    Ok(Some(before.map_or(0, |before| before.chars().count() as i32 + 1)))
                });
                Ok(Arc::new(Int32Array::from(positions?)))
            }),
            "substring" => kernel("regexp_substring", texts, Utf8, |arrays| {
                let parts = rows(arrays, |matcher, row| Ok(matcher.parts(row[0], 1)?.and_then(|mut all| all.pop()?)));
                Ok(Arc::new(StringArray::from(parts?)))
            }),
            _ => kernel(name, texts, DataType::new_list(Utf8, true), |arrays| {
                let mut lists = ListBuilder::new(StringBuilder::new());
                lists.extend(rows(arrays, |matcher, row| matcher.parts(row[0], usize::MAX))?);
                Ok(Arc::new(lists.finish()))
            }),
        })
    }
}

/// Translates a pattern with its flags for DataFusion's operators, which only ask whether there is a match.
pub(super) fn translated(pattern_and_flags: Vec<Expr>) -> Expr {
    kernel("regex", pattern_and_flags, Utf8, |arrays| {
        let (patterns, flags) = (strict(&arrays[0], &Utf8)?, strict(&arrays[1], &Utf8)?);
        // DataFusion turns plain text into a pattern of LIKE, without escaping a backslash. A group prevents that.
        let guarded = |text: String| if text.contains(r"\\") || text.contains(r"\x") { text + "()" } else { text };
        let text = |pattern, flags| Ok(guarded(Pattern::parse(pattern, flags)?.text));
        Ok(Arc::new(pairwise::<_, _, _, StringArray>(patterns.as_string::<i32>(), flags.as_string::<i32>(), text)?))
    })
}

/// Computes with each row that has no NULL. Its second value is the pattern, and its last the flags.
fn rows<T>(arrays: &[ArrayRef], compute: impl Fn(&Matcher, &[&str]) -> Result<Option<T>>) -> Result<Vec<Option<T>>> {
    let arrays = arrays.iter().map(|array| strict(array, &Utf8)).collect::<Result<Vec<_>>>()?;
    let mut latest = None;
    let one = |index| {
        let values = arrays.iter().map(|array| array.is_valid(index).then(|| array.as_string::<i32>().value(index)));
        let Some(row) = values.collect::<Option<Vec<_>>>() else { return Ok(None) };
        let written = (row[1], row[row.len() - 1]);
        match &latest {
            Some((known, matcher)) if *known == written => compute(matcher, &row),
            _ => compute(&latest.insert((written, Matcher::new(written.0, written.1)?)).1, &row),
        }
    };
    (0..arrays[0].len()).map(one).collect()
}

impl Matcher {
    pub(crate) fn new(pattern: &str, flags: &str) -> Result<Matcher> {
        let pattern = Pattern::parse(pattern, flags)?;
        if pattern.has_lazy && (pattern.has_greedy || pattern.has_choice) {
            return exec_err!("a pattern cannot mix *? or +? with other repetitions or with |: use [^x]* for .*?x");
        }
        Ok(Matcher { first: compile(&pattern.text)?, pattern, anchored: Default::default() })
    }

    pub(crate) fn replace(&self, text: &str, replacement: &str) -> Result<String> {
        let group = |letter: char| if letter == '&' { Some(0) } else { letter.to_digit(10).filter(|digit| *digit > 0) };
        let needed = replacement.split('\\').skip(1).filter_map(|rest| group(rest.chars().next()?)).max();
        let (mut result, mut copied) = (String::new(), 0);
        let count = if self.pattern.is_global { usize::MAX } else { 1 };
        for found in self.matches(text, needed.unwrap_or(0) as usize).take(count) {
            let (whole, groups) = found?;
            result += &text[copied..whole.start];
            copied = whole.end;
            let mut letters = replacement.chars();
            while let Some(letter) = letters.next() {
                match if letter == '\\' { letters.next() } else { None } {
                    None | Some('\\') => result.push(letter),
                    Some(next) if let Some(index) = group(next) => {
                        result += &text[groups.get(index as usize).cloned().flatten().unwrap_or_default()];
                    }
                    Some(next) => result.extend([letter, next]),
                }
            }
        }
        Ok(result + &text[copied..])
    }

    /// Returns the first groups of the first match, or the whole of it if the pattern has none.
    fn parts(&self, text: &str, count: usize) -> Result<Option<Vec<Option<String>>>> {
        let Some((_, groups)) = self.matches(text, count).next().transpose()? else { return Ok(None) };
        let skipped = usize::from(groups.len() > 1);
        Ok(Some(groups.into_iter().skip(skipped).map(|group| Some(text[group?].to_owned())).collect()))
    }

    /// Returns each match with its groups up to the number `needed`.
    fn matches(&self, text: &str, needed: usize) -> impl Iterator<Item = Result<(Range<usize>, Groups)>> {
        let mut from = Some(0);
        std::iter::from_fn(move || {
            let first = self.first.find_at(text, from.take()?)?.range();
            Some(self.longest(text, first).and_then(|whole| {
                let step =
                    if whole.is_empty() { text[whole.end..].chars().next().map(char::len_utf8) } else { Some(0) };
                from = step.map(|step| whole.end + step);
                Ok((whole.clone(), self.groups(text, whole, needed)?))
            }))
        })
    }

    fn longest(&self, text: &str, first: Range<usize>) -> Result<Range<usize>> {
        if self.pattern.has_choice {
            let limit = self.pattern.max_bytes.map_or(text.len(), |bytes| text.len().min(first.start + bytes));
            for end in (first.end + 1..=limit).rev().filter(|end| text.is_char_boundary(*end)) {
                let (regex, around) = self.exactly(text, &(first.start..end), false)?;
                if regex.is_match(&text[around]) {
                    return Ok(first.start..end);
                }
            }
        }
        Ok(first)
    }

    /// Fails where PostgreSQL's rules might divide the match in another way.
    fn groups(&self, text: &str, whole: Range<usize>, needed: usize) -> Result<Groups> {
        if needed == 0 || self.first.captures_len() == 1 {
            return Ok(vec![Some(whole)]);
        }
        if self.pattern.first_repeated_group.is_some_and(|group| group <= needed) {
            return exec_err!("the text of a repeated group is not supported: write the group as (?:…)");
        }
        let ranges = |found: Option<Captures<'_>>, offset: usize| -> Groups {
            let groups = found.iter().flat_map(Captures::iter).skip(1).take(needed);
            let groups = groups.map(|group| group.map(|group| offset + group.start()..offset + group.end()));
            [Some(whole.clone())].into_iter().chain(groups).collect()
        };
        if !self.pattern.has_choice {
            return Ok(ranges(self.first.captures_at(text, whole.start), 0));
        }
        let (regex, around) = self.exactly(text, &whole, false)?;
        let (one, other) = (regex.captures(&text[around.clone()]), self.exactly(text, &whole, true)?.0);
        let is_ambiguous = one.as_ref().zip(other.captures(&text[around.clone()])).is_none_or(|(one, other)| {
            regex.capture_names().flatten().take(needed).any(|name| one.name(name) != other.name(name))
        });
        if is_ambiguous {
            return exec_err!("the groups of the pattern can match in several ways: make its alternatives distinct");
        }
        Ok(ranges(one, around.start))
    }

    /// Returns a regex and a part of the text, which match if the pattern matches exactly `span`. The part has one
    /// more character on each side, for `^`, `$` and the edges of words.
    fn exactly(&self, text: &str, span: &Range<usize>, is_mirrored: bool) -> Result<(&Regex, Range<usize>)> {
        let sides = [text[..span.start].chars().next_back(), text[span.end..].chars().next()];
        let [before, after] = sides.map(|side| side.map_or(0, char::len_utf8));
        let known = &self.anchored[before.min(1) + 2 * after.min(1) + 4 * usize::from(is_mirrored)];
        let regex = match known.get() {
            Some(regex) => regex,
            None => {
                let [before, after] = sides.map(|side| side.map_or("", |_| "(?s:.)"));
                let pattern = if is_mirrored { &self.pattern.mirrored } else { &self.pattern.text };
                let regex = compile(&format!(r"\A{before}(?:{pattern}){after}\z"))?;
                known.get_or_init(|| regex)
            }
        };
        Ok((regex, span.start - before..span.end + after))
    }
}

fn compile(pattern: &str) -> Result<Regex> {
    Regex::new(pattern).map_err(|error| exec_datafusion_err!("invalid regular expression: {error}"))
}
