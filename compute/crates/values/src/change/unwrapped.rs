//! Gives the fields that a function has taken out of a change event their types again.
//!
//! The function may have converted a value, so that the column's type alone proves nothing. A field gets the type only
//! while it has the fingerprint of what the source has published. If a function has changed a count of microseconds,
//! nothing tells whether the result still counts them, so it is refused for a time.

use super::{Encoding, MAX_COLUMNS, Table, encoded_fingerprint, exact_values, fingerprint, into_text, typed};
use crate::{BadRecord, Column, Fields, Times, Type, Value};

impl Encoding {
    /// Whether a sink could misread or refuse the JSON of such a value if it did not know the type.
    pub fn needs_type(self, of: &Type) -> bool {
        let Encoding::Debezium { text_decimals, hex_bytes } = self else {
            return matches!(of.element(), Type::Bits(_) | Type::Set | Type::Json) || of.element().is_temporal();
        };
        match of.element() {
            Type::Bits(_) | Type::Unsigned | Type::Geometry => true,
            Type::Decimal(_) => !text_decimals,
            Type::Bytes => hex_bytes,
            Type::Json => *of != Type::Json,
            other => other.is_temporal(),
        }
    }

    /// Whether a database sink that does not know the type could store another value for `json`, and not refuse it.
    pub fn is_misread(self, of: &Type, json: &[u8]) -> bool {
        let Ok(json) = std::str::from_utf8(json) else { return false };
        let mut items = json.split(['[', ']', ',', '"']);
        self.is_ambiguous(of, json)
            && match of.element() {
                // More digits are beyond the year 9999 in milliseconds.
                Type::DateTime(_) => items.any(|item| (1..=15).contains(&item.len())),
                Type::Decimal(_) | Type::Unsigned => items.any(|item| item.parse::<f64>().is_ok()),
                Type::Bits(Some(..=8)) => false,
                _ => items.any(|item| !item.is_empty()),
            }
    }

    /// Whether `json` would mean one thing from the source, and another from a function that has converted it.
    fn is_ambiguous(self, of: &Type, json: &str) -> bool {
        self != Encoding::Maxwell
            && match of.element() {
                of if counts_micros(of) => is_count(json),
                Type::Decimal(_) | Type::Unsigned | Type::Bytes | Type::Bits(_) => {
                    self.needs_type(of) && json.contains('"')
                }
                _ => false,
            }
    }
}

/// Checks a row that has the property [`AMBIGUOUS`](super::AMBIGUOUS) of a change event, but not its types. `is_wanted`
/// says whether the target of a field takes values of a type.
///
/// # Errors
/// The function has passed on a value that its target would misread, or a number for a time, which it may have made of
/// such a value.
pub fn refuse_ambiguous(
    row: &Fields<'_>,
    marks: &str,
    is_wanted: impl Fn(&str, &Type) -> bool,
) -> Result<(), BadRecord> {
    let marks: Vec<i64> = marks.split(',').take(MAX_COLUMNS).filter_map(|mark| mark.parse().ok()).collect();
    for (name, value) in row.0.iter().take(MAX_COLUMNS) {
        let json = value.to_json(Times::Text);
        let takes = |of: Type| is_wanted(name, &of) || is_wanted(name, &Type::Array(Box::new(of)));
        let is_passed_on = marks.contains(&encoded_fingerprint(json.as_bytes()));
        let is_misread = match is_count(&json) {
            true => takes(Type::Time(6)) && (is_passed_on || !takes(Type::Text)),
            false => is_passed_on && (takes(Type::Bytes) || takes(Type::Decimal(None)) && !takes(Type::Text)),
        };
        if is_misread {
            return Err(format!(
                "field `{name}` may have Debezium's encoding: pass on the properties of the change event, or convert it to text"
            ).into());
        }
    }
    Ok(())
}

impl Table {
    /// Replaces the fields that a function has passed on, also under other names, with the source's values.
    /// `is_wanted` says whether the target of a field takes values of a type.
    ///
    /// # Errors
    /// The properties [`ENCODED`](super::ENCODED), [`EXACT`](super::EXACT) and [`AMBIGUOUS`](super::AMBIGUOUS) do not tell
    /// what a field means.
    pub fn restore<'a>(
        &self,
        row: &mut Fields<'a>,
        [encoded, exact, ambiguous]: [Option<&'a str>; 3],
        is_wanted: impl Fn(&str, &Type) -> bool,
    ) -> Result<(), BadRecord> {
        let (exact, mut marks) = (exact_values(exact)?, encoded.unwrap_or_default().split(','));
        let ambiguous: Vec<i64> =
            ambiguous.unwrap_or_default().split(',').take(MAX_COLUMNS).filter_map(|mark| mark.parse().ok()).collect();
        let mut columns = Vec::new();
        // The columns of microseconds, each with whether a sink could take its value for another unit. It cannot with a
        // timestamp far from 1970, which in milliseconds is beyond the year 9999.
        let mut micros = Vec::new();
        for column in &self.columns {
            let mark = marks.next().and_then(|mark| mark.parse::<i64>().ok());
            if self.encoding != Encoding::Maxwell && counts_micros(column.of.element()) {
                let is_timestamp = matches!(column.of.element(), Type::DateTime(_));
                micros.push((column, !is_timestamp || mark.is_some_and(|mark| ambiguous.contains(&mark))));
            }
            let exact = exact.iter().find(|one| one.name == column.name && one.value != Value::Bool(true));
            if exact.is_some() || self.encoding.needs_type(&column.of) {
                columns.push((column, mark, exact, row.get(&column.name).cloned()));
            }
        }
        if columns.is_empty() && micros.is_empty() {
            return Ok(());
        }
        for (name, value) in row.0.iter_mut().take(MAX_COLUMNS).filter(|field| field.1 != Value::Unchanged) {
            let is_new = *value != Value::Null && self.columns.iter().all(|column| column.name != *name);
            let json = value.to_json(Times::Text);
            let (in_exact, in_encoded) = (fingerprint(json.as_bytes()), encoded_fingerprint(json.as_bytes()));
            let unknown =
                || BadRecord(format!("field `{name}`: the change event does not tell its value: convert it to text"));
            let mut found: Option<Value<'a>> = None;
            let mut is_in_doubt = false;
            // The field's own column comes first, and decides if it has the fingerprint.
            let own = columns.iter().filter(|one| one.0.name == *name);
            for (column, mark, exact, kept) in own.chain(columns.iter().filter(|one| one.0.name != *name)) {
                let (of, is_own, is_renamed) = (&column.of, column.name == *name, is_new && kept.is_none());
                let exact = exact.filter(|exact| exact.fingerprint == in_exact);
                if exact.is_none() && mark.is_some_and(|mark| mark != in_encoded) {
                    continue;
                }
                let is_ambiguous = self.encoding.is_ambiguous(of, &json);
                // Other values, such as 0, `true` or an empty string, are often equal without being copies.
                let is_telling = if is_count(&json) {
                    is_ambiguous || of.element().is_temporal()
                } else {
                    is_ambiguous && in_exact != 0 && (exact.is_none() || *mark == Some(in_encoded))
                };
                let may_be_copy = || is_telling && (is_new || !is_wanted(name, &Type::Text));
                let is_candidate = is_own || is_renamed || may_be_copy();
                if !is_candidate || !is_wanted(name, of) {
                    continue;
                }
                let read = || match (of, self.encoding) {
                    (Type::Json, Encoding::Maxwell) if json != "null" => Some(Value::Json(json.clone().into())),
                    _ => typed(value.clone(), of, &|value, of| self.encoding.read(value, of)),
                };
                let restored = match exact {
                    Some(exact) if exact.is_negated(of, &json) => {
                        is_in_doubt = true;
                        None
                    }
                    Some(exact) => Some(
                        typed(exact.value.clone(), of, &|value, of| of.parse(into_text(value)?)).ok_or_else(unknown)?,
                    ),
                    None if mark.is_some() => read(),
                    // Older sources publish no fingerprints. Other text columns are exempt: many words are Base64.
                    None => {
                        let is_related = column.name.eq_ignore_ascii_case(name)
                            || (is_renamed || kept.as_ref() == Some(&*value)) && !is_wanted(name, &Type::Text);
                        is_in_doubt |= is_ambiguous && is_related && read().is_some();
                        None
                    }
                };
                let Some(restored) = restored else { continue };
                if is_own {
                    found = Some(restored);
                    break;
                }
                // With the name of one column and the fingerprint of another, a field may be swapped or converted:
                // 16:40 in milliseconds is 00:01 in microseconds. It may also have the fingerprints of several columns.
                if !is_new && is_ambiguous || found.as_ref().is_some_and(|other| other.text() != restored.text()) {
                    return Err(unknown());
                }
                found = Some(restored);
            }
            let may_count_micros = || {
                let may_be_origin = |(column, is_misread): &(&Column, bool)| {
                    (column.name.eq_ignore_ascii_case(name) || is_new && *is_misread) && is_wanted(name, &column.of)
                };
                is_count(&json) && micros.iter().any(may_be_origin) && !is_wanted(name, &Type::Text)
            };
            match found {
                Some(found) => *value = found,
                None if is_in_doubt || may_count_micros() => return Err(unknown()),
                None => {}
            }
        }
        Ok(())
    }
}

/// Whether Debezium's envelope has the values of this type as microseconds.
fn counts_micros(of: &Type) -> bool {
    matches!(of, Type::Time(4..) | Type::Duration(4..) | Type::DateTime(4..) | Type::Interval)
}

/// Whether `json` has numbers whose unit matters.
fn is_count(json: &str) -> bool {
    !json.contains('"') && json.contains(|digit| matches!(digit, '1'..='9'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;

    #[test]
    fn without_its_type_a_count_is_refused_for_a_time() {
        for (fields, is_refused) in
            [(r#"{"at":60000000}"#, true), (r#"{"at":60000001}"#, true), (r#"{"n":60000000}"#, false)]
        {
            let Ok(Value::Record(row)) = json::parse(fields.as_bytes()) else { panic!("{fields}") };
            assert_eq!(
                refuse_ambiguous(&row, "7,692987194", |name, of| name == "at" && of.is_temporal()).is_err(),
                is_refused,
                "{fields}"
            );
        }
    }

    #[test]
    fn only_what_the_source_has_published_gets_its_type() {
        let types = r#"{"version":1,"envelope":"debezium","columns":[["id","int(32)"],["at","time(6)"]]}"#;
        let (table, golden) = (Table::parse(types).unwrap(), Some(",692987194"));
        for (fields, encoded, expected) in [
            (r#"{"id":60000000,"at":60000000}"#, golden, Some(r#"{"id":60000000,"at":"00:01:00"}"#)),
            (r#"{"renamed":60000000}"#, golden, Some(r#"{"renamed":"00:01:00"}"#)),
            (r#"{"at":60000}"#, golden, None),
            (r#"{"at":70000000}"#, golden, None),
            (r#"{"later":70000000}"#, golden, None),
            (r#"{"id":7,"at":0}"#, golden, Some(r#"{"id":7,"at":0}"#)),
            (r#"{"at":"00:01"}"#, None, Some(r#"{"at":"00:01"}"#)),
            (r#"{"at":60000000}"#, None, None),
            (r#"{"at":60000000}"#, Some(",?"), None),
            (r#"{"at":60000000,"copy":60000000}"#, golden, Some(r#"{"at":"00:01:00","copy":"00:01:00"}"#)),
            (r#"{"at":"00:01","copy":60000000}"#, golden, Some(r#"{"at":"00:01","copy":"00:01:00"}"#)),
            (r#"{"renamed":60000000}"#, None, None),
            (r#"{"at":"00:01","added":5}"#, None, None),
        ] {
            check(&table, fields, [encoded, None, None], expected);
        }
    }

    #[test]
    fn a_swapped_or_negated_value_is_refused() {
        let types =
            r#"{"version":1,"envelope":"debezium","columns":[["a","time(6)"],["b","time(6)"],["c","interval"]]}"#;
        // The source has published 1, 2 and 7.
        let (table, properties) =
            (Table::parse(types).unwrap(), [Some("49,50"), Some(r#"{"c":[55,"PT0.000007S"]}"#), None]);
        for (fields, expected) in [
            (r#"{"a":2,"b":1}"#, None),
            (r#"{"c":-7}"#, None),
            (r#"{"renamed":-7}"#, None),
            (r#"{"c":7,"copy":7}"#, Some(r#"{"c":"PT0.000007S","copy":"PT0.000007S"}"#)),
        ] {
            check(&table, fields, properties, expected);
        }
        let equal = [Some("692987194,692987194"), None, None];
        check(&table, r#"{"a":60000000,"b":60000000}"#, equal, Some(r#"{"a":"00:01:00","b":"00:01:00"}"#));
    }

    #[test]
    fn a_new_number_is_a_time_unless_it_may_come_from_a_timestamp_near_1970() {
        let types = r#"{"version":1,"envelope":"debezium","columns":[["born","datetime(6)"]]}"#;
        let (table, added) = (Table::parse(types).unwrap(), r#"{"seen":1798300000000}"#);
        check(&table, added, [Some("7"), None, None], Some(added));
        check(&table, added, [Some("7"), None, Some("7")], None);
        check(&table, r#"{"born":1798300000000}"#, [Some("7"), None, None], None);
    }

    /// The target has an integer `id`, and its other columns take times.
    fn check(table: &Table, fields: &str, properties: [Option<&str>; 3], expected: Option<&str>) {
        let Ok(Value::Record(mut row)) = json::parse(fields.as_bytes()) else { panic!("{fields}") };
        let outcome = table.restore(&mut row, properties, |name, of| name != "id" && *of != Type::Text);
        assert_eq!(outcome.ok().map(|()| Value::Record(row).to_json(Times::Text)).as_deref(), expected, "{fields}");
    }
}
