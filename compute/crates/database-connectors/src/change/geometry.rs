//! Reads the well-known binary (WKB) of a two-dimensional geometry.

use std::fmt::Write as _;

use crate::reader::Reader;

/// The names of the types, whose numbers begin at 1.
const NAMES: [&str; 7] =
    ["POINT", "LINESTRING", "POLYGON", "MULTIPOINT", "MULTILINESTRING", "MULTIPOLYGON", "GEOMETRYCOLLECTION"];
/// The limit on nested collections, which bounds the recursion.
const MAX_DEPTH: usize = 32;

/// Returns the well-known text (WKT), spaced as Maxwell's is, or `None` if the bytes are no geometry in the
/// little-endian form in which MySQL stores it.
pub(super) fn text(wkb: &[u8]) -> Option<String> {
    let (mut data, mut out) = (Reader(wkb), String::new());
    geometry(&mut data, &mut out, true, MAX_DEPTH)?;
    data.0.is_empty().then_some(out)
}

/// Returns the coordinates if the geometry is a point.
pub(super) fn coordinates(wkb: &[u8]) -> Option<[f64; 2]> {
    pair(&mut Reader(wkb.strip_prefix(&[1, 1, 0, 0, 0])?))
}

fn geometry(data: &mut Reader<'_>, out: &mut String, is_named: bool, depth: usize) -> Option<()> {
    data.byte().ok().filter(|order| *order == 1)?;
    let kind = data.little_endian(4).ok()? as usize;
    let (name, depth) = (NAMES.get(kind.checked_sub(1)?)?, depth.checked_sub(1)?);
    if is_named {
        out.extend([name, " "]);
    }
    match kind {
        1 => {
            out.push('(');
            point(data, out)?;
            out.push(')');
            Some(())
        }
        2 => list(data, out, point),
        3 => list(data, out, |data, out| list(data, out, point)),
        _ => list(data, out, |data, out| geometry(data, out, kind == NAMES.len(), depth)),
    }
}

fn list(
    data: &mut Reader<'_>,
    out: &mut String,
    item: impl Fn(&mut Reader<'_>, &mut String) -> Option<()>,
) -> Option<()> {
    let count = data.little_endian(4).ok()?;
    for index in 0..count {
        out.push_str(if index == 0 { "(" } else { ", " });
        item(data, out)?;
    }
    out.push_str(if count == 0 { "EMPTY" } else { ")" });
    Some(())
}

fn point(data: &mut Reader<'_>, out: &mut String) -> Option<()> {
    let [x, y] = pair(data)?;
    write!(out, "{x} {y}").ok()
}

fn pair(data: &mut Reader<'_>) -> Option<[f64; 2]> {
    let mut coordinate = || data.little_endian(8).ok().map(f64::from_bits);
    Some([coordinate()?, coordinate()?])
}

#[cfg(test)]
mod tests {
    use super::text;
    use crate::testing::{hex, mutate};

    #[test]
    fn every_type_has_its_text() {
        let (xy, point) = ("000000000000f03f 00000000000004c0", "01 01000000 000000000000f03f 00000000000004c0");
        let (line, polygon) =
            (format!("01 02000000 02000000 {xy} {xy}"), format!("01 03000000 01000000 01000000 {xy}"));
        for (wkb, expected) in [
            (point.to_owned(), "POINT (1 -2.5)"),
            (format!("01 04000000 02000000 {point} {point}"), "MULTIPOINT ((1 -2.5), (1 -2.5))"),
            (format!("01 06000000 01000000 {polygon}"), "MULTIPOLYGON (((1 -2.5)))"),
            (
                format!("01 07000000 02000000 {line} 01 07000000 00000000"),
                "GEOMETRYCOLLECTION (LINESTRING (1 -2.5, 1 -2.5), GEOMETRYCOLLECTION EMPTY)",
            ),
        ] {
            assert_eq!(text(&hex(&wkb)).as_deref(), Some(expected));
            mutate(&hex(&wkb), |bytes| drop(text(bytes)));
        }
        assert_eq!(text(&hex(&"01 07000000 01000000".repeat(100_000))), None);
    }
}
