//! Entry points for fuzzing the parsers of this crate. Each panics on a finding. The connectors never call them.

use connector::values::{Times, Type, json};

use crate::clickhouse::column::Column;
use crate::elasticsearch::index_name::IndexName;

/// Writes a value for a column of ClickHouse. The lines of the input are the column's type, the value's type, and its
/// text.
pub fn clickhouse_values(input: &[u8]) {
    let input = String::from_utf8_lossy(input);
    let [column, of, text] = input.splitn(3, '\n').collect::<Vec<_>>()[..] else { return };
    let Some(value) = Type::named(of).and_then(|of| of.parse(text.into())) else { return };
    for rounds in [false, true] {
        let mut out = Vec::new();
        if Column::new("c".to_owned(), column.to_owned(), rounds).append(&value, Times::Text, &mut out).is_ok() {
            assert!(json::parse(String::from_utf8_lossy(&out).as_bytes()).is_ok(), "{}", out.escape_ascii());
        }
    }
}

/// Reads the input as the pattern of an index name, and as a topic whose name becomes one.
pub fn index_names(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    for name in [Some(&*text), None].into_iter().flat_map(IndexName::new) {
        assert!(!name.of(&text, 1_700_000_000_000).contains(['/', '?', '#']));
    }
}
