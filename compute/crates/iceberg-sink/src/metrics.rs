//! The counts and bounds of a file's columns, by which readers skip the file.

use std::collections::BTreeMap;

use crate::scalar::{Extent, Scalar};
use crate::schema::Primitive;

const PREFIX: &str = "write.metadata.metrics.";
const DEFAULT: Mode = Mode::Bounds(16);

pub(crate) struct Metrics {
    pub id: i32,
    pub nulls: usize,
    /// Only floats have a number of NaNs.
    pub nans: Option<usize>,
    pub lower: Option<Vec<u8>>,
    pub upper: Option<Vec<u8>>,
}

/// What the table's properties ask for, by the rest of their names.
pub(crate) struct Modes(BTreeMap<String, Mode>);

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    None,
    Counts,
    /// Also bounds, of at most this many characters or bytes.
    Bounds(usize),
}

impl Modes {
    pub(crate) fn new(properties: &BTreeMap<String, String>) -> Self {
        let mode = |(name, value): (&String, &String)| {
            let name = name.strip_prefix(PREFIX)?.to_owned();
            let mode = match value.trim().to_lowercase().as_str() {
                "none" => Mode::None,
                "counts" => Mode::Counts,
                "full" => Mode::Bounds(usize::MAX),
                other => Mode::Bounds(other.strip_prefix("truncate(")?.strip_suffix(')')?.parse().ok()?),
            };
            Some((name, mode))
        };
        Modes(properties.iter().filter_map(mode).collect())
    }

    pub(crate) fn none() -> Self {
        Modes([("default".to_owned(), Mode::None)].into())
    }

    pub(crate) fn of(&self, column: &str) -> Mode {
        self.0.get(&format!("column.{column}")).or_else(|| self.0.get("default")).copied().unwrap_or(DEFAULT)
    }
}

impl Metrics {
    /// `values` are those of the column that are not null.
    pub(crate) fn new<'a>(
        id: i32,
        of: Primitive,
        rows: usize,
        values: impl Iterator<Item = Scalar<'a>>,
        mode: Mode,
    ) -> Option<Self> {
        let mut extent = (mode != Mode::None).then(Extent::default)?;
        values.for_each(|value| extent.add(value));
        let (lower, upper) = match (&extent.bounds, mode, of) {
            (Some([Scalar::Bytes(low), Scalar::Bytes(high)]), Mode::Bounds(length), Primitive::String) => {
                let lower: String = String::from_utf8_lossy(low).chars().take(length).collect();
                let next = |last: char| char::from_u32(u32::from(last) + 1);
                let upper = not_below(String::from_utf8_lossy(high).chars(), length, next);
                (Some(lower.into_bytes()), upper.map(|upper| String::from_iter(upper).into_bytes()))
            }
            (Some([Scalar::Bytes(low), Scalar::Bytes(high)]), Mode::Bounds(length), Primitive::Binary) => {
                let upper = not_below(high.iter().copied(), length, |last| last.checked_add(1));
                (Some(low[..length.min(low.len())].to_vec()), upper)
            }
            (Some([low, high]), Mode::Bounds(_), _) => (Some(low.serialized(of)), Some(high.serialized(of))),
            _ => (None, None),
        };
        let nans = matches!(of, Primitive::Float | Primitive::Double).then_some(extent.nans);
        Some(Metrics { id, nulls: rows - extent.count, nans, lower, upper })
    }
}

/// Returns a sequence of at most `length` items that is not below `items`, if there is one.
fn not_below<T>(mut items: impl Iterator<Item = T>, length: usize, next: impl Fn(T) -> Option<T>) -> Option<Vec<T>> {
    let mut start: Vec<T> = items.by_ref().take(length).collect();
    if items.next().is_none() {
        return Some(start);
    }
    loop {
        if let Some(higher) = next(start.pop()?) {
            start.push(higher);
            return Some(start);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cell::Cell;

    #[test]
    fn bounds_enclose_all_values_but_nan() {
        let check = |of, cells: Vec<Cell<'_>>, lower: &[u8], upper: Option<&[u8]>| {
            let values = cells.into_iter().map(|cell| Scalar::of_cell(cell, of));
            let metrics = Metrics::new(1, of, 9, values, Mode::Bounds(2)).unwrap();
            assert_eq!((metrics.lower.as_deref(), metrics.upper.as_deref()), (Some(lower), upper), "{of:?}");
        };
        let bytes = |all: &[&'static [u8]]| all.iter().map(|one| Cell::Bytes((*one).into())).collect();
        check(Primitive::String, bytes(&["béa".as_bytes(), b"abc"]), b"ab", Some("bê".as_bytes()));
        check(Primitive::String, bytes(&[b"ab"]), b"ab", Some(b"ab"));
        check(Primitive::Binary, bytes(&[b"a\xffa"]), b"a\xff", Some(b"b"));
        check(Primitive::Binary, bytes(&[b"\xff\xffa"]), b"\xff\xff", None);
        let decimal = Primitive::Decimal { precision: 20, scale: 0 };
        check(decimal, bytes(&[b"\0\0\0\0\0\0\0\0\x80", &[0xff; 9]]), b"\xff", Some(b"\0\x80"));
        let floats = [0.0, f32::NAN, -1.5, -2.0, -0.0].map(|one| Cell::Number(one.to_bits().into()));
        check(Primitive::Float, floats.into(), &(-2.0_f32).to_le_bytes(), Some(&[0; 4]));
    }
}
