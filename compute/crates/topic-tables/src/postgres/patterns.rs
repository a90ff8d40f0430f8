//! The patterns of `to_char`, `to_date`, `to_timestamp` and text matching. One that is not implemented is an error.

use chrono::format::{Parsed, StrftimeItems, parse_and_remainder};
use chrono::{Datelike as _, NaiveDate};
use datafusion::common::{Result, exec_datafusion_err, exec_err};

use super::output;
use super::zone::calendar;

/// PostgreSQL's fields, each with chrono's name if it has one. A field comes before those that it begins with.
#[rustfmt::skip]
const FIELDS: &[(&str, &str)] = &[
    ("A.D.", ""), ("A.M.", ""), ("AD", ""), ("AM", "%p"), ("B.C.", ""), ("BC", ""), ("CC", ""), ("DAY", "%A"),
    ("DDD", "%j"), ("DD", "%d"), ("DY", "%a"), ("D", ""), ("FF3", "%3f"), ("FF6", "%6f"), ("FF", ""), ("FX", ""),
    ("HH24", "%H"), ("HH12", "%I"), ("HH", "%I"), ("IDDD", ""), ("ID", "%u"), ("IW", "%V"), ("IYYY", "%G"), ("IYY", ""),
    ("IY", "%g"), ("I", ""), ("J", ""), ("MI", "%M"), ("MM", "%m"), ("MONTH", "%B"), ("MON", "%b"), ("MS", "%3f"),
    ("OF", ""), ("P.M.", ""), ("PM", "%p"), ("Q", "%q"), ("RM", ""), ("SSSS", ""), ("SS", "%S"), ("TH", ""), ("TM", ""),
    ("TZ", ""), ("US", "%6f"), ("WW", ""), ("W", ""), ("YYYY", "%Y"), ("YYY", ""), ("YY", "%y"), ("Y", ""),
];

enum Part<'a> {
    Text(&'a str),
    Field { name: &'static str, format: &'static str, written: &'a str, is_padded: bool },
}

fn parts(mut pattern: &str) -> impl Iterator<Item = Part<'_>> {
    std::iter::from_fn(move || {
        if let Some(quoted) = pattern.strip_prefix('"') {
            let (text, rest) = quoted.split_once('"').unwrap_or((quoted, ""));
            pattern = rest;
            return Some(Part::Text(text));
        }
        let unpadded = pattern.strip_prefix("FM").or(pattern.strip_prefix("fm"));
        let rest = unpadded.unwrap_or(pattern);
        let is_next = |name: &str| {
            rest.get(..name.len()).filter(|start| start.eq_ignore_ascii_case(name)).is_some_and(|start| {
                start == name || !start.contains(char::is_uppercase) || ["Day", "Dy", "Month", "Mon"].contains(&start)
            })
        };
        let field = FIELDS.iter().find(|(name, _)| is_next(name));
        let (written, rest) = rest.split_at(field.map_or(rest.chars().next()?.len_utf8(), |(name, _)| name.len()));
        pattern = rest;
        let is_padded = unpadded.is_none();
        Some(field.map_or(Part::Text(written), |&(name, format)| Part::Field { name, format, written, is_padded }))
    })
}

fn unsupported<T>(part: &str) -> Result<T> {
    exec_err!("\"{part}\" is not supported in this pattern; plain text needs double quotes")
}

/// Formats a local time whose zone is `offset` ahead of UTC. Both are microseconds.
pub(crate) fn format_time(local: i64, offset: i64, pattern: &str) -> Result<String> {
    let (time, mut text) = (calendar(local)?, String::new());
    if pattern.contains('%') {
        return time.format(pattern).write_to(&mut text).map_or_else(|_| unsupported(pattern), |()| Ok(text));
    }
    for part in parts(pattern) {
        match part {
            Part::Text(plain) => text += plain,
            Part::Field { name, format, written, is_padded } => {
                let value = match name {
                    "D" => time.weekday().number_from_sunday().to_string(),
                    "W" => time.day().div_ceil(7).to_string(),
                    "WW" => format!("{:02}", time.ordinal().div_ceil(7)),
                    "OF" => output::offset(offset),
                    _ if format.is_empty() => return unsupported(written),
                    "DAY" | "MONTH" if is_padded => format!("{:9}", time.format(format).to_string()),
                    _ => time.format(format).to_string(),
                };
                text += &match value.parse::<u32>() {
                    Ok(number) if !is_padded && !format.ends_with('f') && name != "OF" => number.to_string(),
                    _ if written == name => value.to_uppercase(),
                    _ if written.starts_with(char::is_lowercase) => value.to_lowercase(),
                    _ => value,
                };
            }
        }
    }
    Ok(text)
}

/// Returns the local time in microseconds.
pub(crate) fn parse_time(text: &str, pattern: &str) -> Result<i64> {
    let invalid = || exec_datafusion_err!("\"{text}\" is no valid time of the pattern \"{pattern}\"");
    let (mut fields, mut rest) = (Parsed::new(), text);
    for part in parts(pattern) {
        rest = match part {
            Part::Text(plain) => rest.strip_prefix(plain).ok_or_else(invalid)?,
            Part::Field { name, format, .. } if format.is_empty() || name.starts_with('I') || name == "DDD" => {
                return unsupported(name);
            }
            Part::Field { format, .. } => {
                parse_and_remainder(&mut fields, rest, StrftimeItems::new(format)).map_err(|_| invalid())?
            }
        };
    }
    let year = fields.year().or(fields.year_mod_100().map(|year| year + if year < 70 { 2000 } else { 1900 }));
    let [half, hour, minute, second, nanos] =
        [fields.hour_div_12(), fields.hour_mod_12(), fields.minute(), fields.second(), fields.nanosecond()]
            .map(Option::unwrap_or_default);
    let date = NaiveDate::from_ymd_opt(year.unwrap_or(0), fields.month().unwrap_or(1), fields.day().unwrap_or(1));
    let time = date.and_then(|date| date.and_hms_nano_opt(half * 12 + hour, minute, second, nanos));
    Ok(time.ok_or_else(invalid)?.and_utc().timestamp_micros())
}

/// Formats a number that already has as many decimal places as the pattern.
pub(crate) fn format_number(number: &str, pattern: &str) -> Result<String> {
    let unpadded = pattern.strip_prefix("FM");
    let pattern = unpadded.unwrap_or(pattern).replace('G', ",").replace('D', ".");
    let (before, after) = pattern.split_once('.').unwrap_or((&pattern, ""));
    let is_plain = before.chars().filter(|one| *one != ',').chain(after.chars()).all(|one| matches!(one, '0' | '9'));
    if !is_plain || !before.starts_with(['0', '9']) || pattern.ends_with('.') {
        return unsupported(&pattern);
    }
    let (sign, digits) = number.strip_prefix('-').map_or(("", number), |digits| ("-", digits));
    let (whole, mut fraction) = digits.split_once('.').unwrap_or((digits, ""));
    while unpadded.is_some() && fraction.len() > after.trim_end_matches('9').len() && fraction.ends_with('0') {
        fraction = &fraction[..fraction.len() - 1];
    }
    let mut whole = if whole == "0" && !fraction.is_empty() { String::new() } else { whole.to_owned() };
    let (zeros_from, mut shown) = (before.find('0').unwrap_or(before.len()), Vec::new());
    for (index, place) in before.char_indices().rev() {
        if !whole.is_empty() || index >= zeros_from {
            shown.push(if place == ',' { place } else { whole.pop().unwrap_or('0') });
        }
    }
    let point = if after.is_empty() { "" } else { "." };
    let text = match whole.is_empty() {
        true => format!("{sign}{}{point}{fraction}", shown.iter().rev().collect::<String>()),
        false => format!("{sign}{}", pattern.replace(['0', '9'], "#")),
    };
    let padding = if unpadded.is_some() { 0 } else { (pattern.len() + 1).saturating_sub(text.len()) };
    Ok(" ".repeat(padding) + &text)
}

/// Translates a pattern of `LIKE` into one whose escape character is the backslash.
pub(super) fn like(pattern: &str, escape: Option<char>) -> String {
    let (mut translated, mut letters) = (String::new(), pattern.chars());
    while let Some(letter) = letters.next() {
        match letter {
            _ if Some(letter) == escape => translated.extend(['\\'].into_iter().chain(letters.next())),
            '\\' => translated.push_str(r"\\"),
            _ => translated.push(letter),
        }
    }
    translated
}

/// Translates a pattern of `SIMILAR TO` into a regular expression.
pub(super) fn similar_to(pattern: &str) -> String {
    let (mut regex, mut letters, mut is_in_class) = (String::from("(?s)^(?:"), pattern.chars(), false);
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => regex.extend([letter].into_iter().chain(letters.next())),
            '%' if !is_in_class => regex.push_str(".*"),
            '_' if !is_in_class => regex.push('.'),
            '.' | '^' | '$' if !is_in_class => regex.extend(['\\', letter]),
            _ => regex.push(letter),
        }
        is_in_class = letter == '[' || is_in_class && letter != ']';
    }
    regex + ")$"
}
