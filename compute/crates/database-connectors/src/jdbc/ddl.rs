//! The statements that create a table for typed records, and that add and widen its columns. No I/O.
//!
//! **Invariant:** of a record, only quoted names and members, numbers and types from a fixed list become part of a statement.

use std::collections::BTreeSet;

use connector::Record;
use connector::values::{self, Type};
use postgres_protocol::escape::escape_identifier;

use super::Dialect;
use super::cell::{Cell, Kind};
use super::row::{Column, Limit, Mapping, Table};
use crate::postgres::types::NATIVE;

/// The most characters of up to four bytes that MariaDB's `varchar` has.
const MAX_VARCHAR: usize = 16_383;

/// What the rows of a copy need of one of its columns, beyond what their types tell.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Need {
    pub takes_null: bool,
    pub length: Option<usize>,
    pub members: BTreeSet<String>,
}

/// The columns that the types of a record declare.
#[derive(Clone, Copy)]
pub(super) struct Shape<'a> {
    /// Those of the key of a key-value pair, and those of the value.
    parts: [&'a [values::Column]; 2],
    pub key: &'a [String],
}

impl<'a> Shape<'a> {
    pub(super) fn of(record: &'a Record) -> Option<Shape<'a>> {
        match (record.value.columns(), record.source_table()) {
            ([], table) => table.map(|table| Shape { parts: [&[], &table.columns], key: &table.key }),
            (columns, _) => Some(Shape { parts: [record.key.columns(), columns], key: &[] }),
        }
    }

    /// Whether both come from one description, which is much quicker to tell than whether they are equal.
    pub(super) fn is(self, other: Shape<'_>) -> bool {
        std::ptr::eq(self.parts[1], other.parts[1])
    }

    /// Returns each column with that of the table which takes it, if there is one.
    pub(super) fn matched<'t>(
        self,
        table: &'t Table,
        mapping: &Mapping,
    ) -> impl Iterator<Item = (&'a values::Column, Option<&'t Column>)> {
        self.columns(mapping).filter(move |column| !table.generated.contains(&column.name)).map(move |column| {
            // A name that differs in case may be that of another field.
            let is_own = |found: &&Column| {
                found.name == column.name || self.parts[1].iter().all(|other| other.name != found.name)
            };
            (column, table.position(&column.name).map(|index| &table.columns[index]).filter(is_own))
        })
    }

    fn columns(self, mapping: &Mapping) -> impl Iterator<Item = &'a values::Column> {
        let [key, value] = self.parts;
        let all = key.iter().filter(|column| value.iter().all(|other| other.name != column.name)).chain(value);
        all.filter(move |column| {
            let mut declared = mapping.key.iter().chain(&mapping.non_key).chain(self.key);
            !mapping.only_declared || declared.any(|name| name.eq_ignore_ascii_case(&column.name))
        })
    }
}

impl Need {
    pub(super) fn add(&mut self, column: &Column, cell: &Cell<'_>) {
        self.takes_null |= *cell == Cell::Null && column.is_not_null && !column.is_primary;
        self.length = self.length.max(column.excess(cell));
        self.members.extend(column.lacking_members(cell).into_iter().map(String::from));
    }
}

impl Dialect {
    /// `collation` is MySQL's or MariaDB's name for comparing text by its bytes.
    pub(super) fn create(
        self,
        name: &str,
        shape: Shape<'_>,
        mapping: &Mapping,
        collation: &str,
    ) -> Result<String, String> {
        let mut key: Vec<&String> = mapping.key.iter().collect();
        if key.is_empty() {
            key.extend(shape.key.iter().chain(shape.parts[0].iter().map(|column| &column.name)));
        }
        let declare = |column: &values::Column| {
            let of = self.type_within(column, if key.contains(&&column.name) { key.len() } else { 0 });
            Ok(format!("{} {of}", self.quote(&column.name)?))
        };
        let mut items = shape.columns(mapping).map(declare).collect::<Result<Vec<_>, String>>()?;
        if !key.is_empty() {
            let names = key.iter().map(|name| self.quote(name)).collect::<Result<Vec<_>, _>>()?;
            items.push(format!("PRIMARY KEY ({})", names.join(", ")));
        }
        let options = if collation.is_empty() { String::new() } else { format!(" COLLATE {collation}") };
        Ok(format!("CREATE TABLE IF NOT EXISTS {name} ({}){options}", items.join(", ")))
    }

    /// Returns `None` if the table needs no change. No column is ever dropped or narrowed.
    pub(super) fn evolve(self, table: &Table, shape: Shape<'_>, mapping: &Mapping) -> Result<Option<String>, String> {
        let mut items = Vec::new();
        for (column, existing) in shape.matched(table, mapping) {
            let Some(existing) = existing else {
                items.push(format!("ADD COLUMN {} {}", self.quote(&column.name)?, self.type_name(column)));
                continue;
            };
            // MariaDB forgets the attributes that a statement does not repeat.
            let can_widen = existing.can_widen || mapping.relaxes && existing.attributes.is_some();
            let Some(wider) = widened(&existing.kind, &column.of).filter(|_| can_widen) else { continue };
            let of = self.type_name(&values::Column::new("", wider));
            if self == Dialect::Postgres || of != "longtext" {
                items.extend(self.altered(existing, Some(of), false));
            }
        }
        if mapping.relaxes {
            // The source has dropped or renamed these, so its new rows have no value for them.
            let kept: Vec<_> = shape.matched(table, mapping).filter_map(|(_, existing)| existing).collect();
            let required = table.columns.iter().filter(|column| column.is_not_null && !column.falls_back_to_default);
            for column in required.filter(|column| !column.is_primary && kept.iter().all(|one| one.name != column.name))
            {
                items.extend(self.altered(column, None, true));
            }
        }
        Ok(alter_table(table, &items))
    }

    /// Returns the SQL that makes each column meet its need, unless none can be altered or has to be.
    pub(super) fn relax(self, table: &Table, needs: &[Need]) -> Option<String> {
        let items = |(column, need): (&Column, &Need)| {
            let wider = need.length.zip(column.limit).map(|(length, limit)| {
                // The source's limit is unknown. Powers of two keep the number of changes small.
                let length = (length + 1).next_power_of_two() - 1;
                match (self, limit, &column.kind) {
                    (Dialect::Postgres, ..) => column.type_name.clone(),
                    (Dialect::Mariadb, _, Kind::Binary) if length <= MAX_VARCHAR => format!("varbinary({length})"),
                    (Dialect::Mariadb, _, Kind::Binary) => "longblob".into(),
                    (Dialect::Mariadb, Limit::Characters(_), _) if length < MAX_VARCHAR => format!("varchar({length})"),
                    (Dialect::Mariadb, ..) => "longtext".into(),
                }
            });
            let wider = wider.or_else(|| column.members.as_ref()?.extended(&column.type_name, &need.members));
            let can_alter = self == Dialect::Postgres || column.attributes.is_some();
            if can_alter { self.altered(column, wider, need.takes_null) } else { Vec::new() }
        };
        let additions = |(column, need): (&Column, &Need)| Some(column.members.as_ref()?.additions(&need.members));
        let all = || table.columns.iter().zip(needs);
        let altered = alter_table(table, &all().flat_map(items).collect::<Vec<_>>());
        let statements: Vec<_> = all().filter_map(additions).flatten().chain(altered).collect();
        (!statements.is_empty()).then(|| statements.join("; "))
    }

    /// Returns the items of `ALTER TABLE` that give a column the type `wider`, and that let it be NULL.
    fn altered(self, column: &Column, wider: Option<String>, takes_null: bool) -> Vec<String> {
        let (name, attributes) = (&column.quoted, column.attributes.as_deref().unwrap_or_default());
        match self {
            Dialect::Postgres => {
                let nullable = takes_null.then(|| format!("ALTER COLUMN {name} DROP NOT NULL"));
                wider
                    .map(|of| format!("ALTER COLUMN {name} TYPE {of}{attributes}"))
                    .into_iter()
                    .chain(nullable)
                    .collect()
            }
            Dialect::Mariadb if wider.is_none() && !takes_null => Vec::new(),
            Dialect::Mariadb => {
                let attributes =
                    if takes_null { attributes.replacen(" NOT NULL", " NULL", 1) } else { attributes.into() };
                vec![format!("MODIFY COLUMN {name} {}{attributes}", wider.as_ref().unwrap_or(&column.type_name))]
            }
        }
    }

    /// Returns how a statement names its first two parameters.
    pub(super) fn placeholders(self) -> [&'static str; 2] {
        if self == Dialect::Postgres { ["$1", "$2"] } else { ["?"; 2] }
    }

    pub(super) fn quote(self, name: &str) -> Result<String, String> {
        match self {
            _ if name.is_empty() || name.contains('\0') => Err("a field's name is not valid for a column".into()),
            // The server would cut the name off, and the column would then not match its field.
            Dialect::Postgres if name.len() > 63 => Err(format!("the name `{name}` is too long for a column")),
            Dialect::Postgres => Ok(escape_identifier(name)),
            Dialect::Mariadb => Ok(crate::mysql::connection::quote(name)),
        }
    }

    /// Returns the type of a column that is part of a key with `key_columns` columns, or with 0 of none.
    pub(super) fn type_within(self, column: &values::Column, key_columns: usize) -> String {
        // MySQL's index has 3072 bytes, and a character takes up to four.
        match (self.type_name(column).as_str(), key_columns) {
            ("longtext", 1..) => format!("varchar({})", 760 / key_columns),
            ("longblob", 1..) => format!("varbinary({})", 3040 / key_columns),
            (other, _) => other.into(),
        }
    }

    pub(super) fn type_name(self, column: &values::Column) -> String {
        let [postgres, mariadb]: [&str; 2] = match *column.of.element() {
            Type::Bool => ["boolean"; 2],
            Type::Int(..=16) => ["smallint"; 2],
            Type::Int(17..=32) => ["integer"; 2],
            Type::Int(_) => ["bigint"; 2],
            Type::Unsigned => ["numeric(20)", "bigint unsigned"],
            Type::Float => ["real", "float"],
            Type::Double => ["double precision"; 2],
            Type::Decimal(Some((precision @ 1..=65, scale @ ..=30))) if scale <= precision => {
                [&format!("numeric({precision},{scale})"), &format!("decimal({precision},{scale})")]
            }
            Type::Decimal(_) => ["numeric", "longtext"],
            Type::Text | Type::Set | Type::Array(_) => ["text", "longtext"],
            Type::Uuid => ["uuid", "char(36)"],
            Type::Json => ["json"; 2],
            Type::Bytes => ["bytea", "longblob"],
            Type::Bits(Some(count @ 1..=64)) => ["varbit", &format!("bit({count})")],
            Type::Bits(_) => ["varbit", "longtext"],
            Type::Date => ["date"; 2],
            // Neither database has nanoseconds, so the column has their number.
            Type::Time(7..) | Type::DateTime(7..) | Type::Instant(7..) => ["bigint"; 2],
            Type::Time(_) => ["time", "time(6)"],
            Type::Duration(_) => ["interval", "time(6)"],
            Type::ZonedTime => ["timetz", "longtext"],
            Type::DateTime(_) => ["timestamp", "datetime(6)"],
            Type::Instant(_) => ["timestamptz", "datetime(6)"],
            Type::Interval => ["interval", "longtext"],
            Type::Geometry => ["text", "geometry"],
        };
        let postgres = column.native.as_deref().filter(|name| NATIVE.contains(name)).unwrap_or(postgres);
        match (self, &column.of) {
            (Dialect::Postgres, Type::Array(_)) => format!("{postgres}[]"),
            (Dialect::Postgres, _) => postgres.into(),
            (Dialect::Mariadb, Type::Array(_)) => "json".into(),
            (Dialect::Mariadb, _) => mariadb.into(),
        }
    }
}

pub(super) fn alter_table(table: &Table, items: &[String]) -> Option<String> {
    (!items.is_empty()).then(|| format!("ALTER TABLE {} {}", table.root, items.join(", ")))
}

/// Returns a type of the same family that holds the values of both, unless the column does.
fn widened(column: &Kind, of: &Type) -> Option<Type> {
    match (column, of) {
        (Kind::Integer(bits), Type::Int(needed)) if needed > bits => Some(of.clone()),
        (Kind::Float, Type::Double) | (Kind::Decimal(Some(_)), Type::Decimal(None)) => Some(of.clone()),
        (Kind::Decimal(Some((precision, scale))), Type::Decimal(Some(needed))) => {
            let whole = (precision - scale).max(i64::from(needed.0) - i64::from(needed.1));
            let scale = i64::from(needed.1).max(*scale);
            (whole + scale > *precision)
                .then(|| Type::Decimal((whole + scale).try_into().ok().zip(scale.try_into().ok())))
        }
        (Kind::Array(column), Type::Array(of)) => widened(column, of).map(|wider| Type::Array(Box::new(wider))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::row::Action;
    use super::super::row::tests::{layout, mapping};
    use super::*;

    /// The table of [`layout`], in which `name` is a `varchar(3)` that cannot be NULL.
    fn table(type_name: &str, attributes: Option<&str>) -> Table {
        let mut table = layout(&mapping(Action::Insert)).table;
        let name = &mut table.columns[1];
        (name.is_not_null, name.limit) = (true, Some(Limit::Characters(3)));
        (name.type_name, name.attributes) = (type_name.into(), attributes.map(Into::into));
        table
    }

    #[test]
    fn a_column_that_the_source_has_dropped_may_be_null_in_a_copy() {
        let (table, columns) = (table("character varying", None), [values::Column::new("id", Type::Int(32))]);
        let evolve = |relaxes| {
            let mapping = Mapping { relaxes, ..mapping(Action::Insert) };
            Dialect::Postgres.evolve(&table, Shape { parts: [&[], &columns], key: &[] }, &mapping).unwrap()
        };
        assert_eq!(evolve(true).unwrap(), r#"ALTER TABLE t ALTER COLUMN "name" DROP NOT NULL"#);
        assert_eq!(evolve(false), None);
    }

    #[test]
    fn a_column_is_relaxed_for_the_values_that_break_it() {
        let postgres = (Dialect::Postgres, table("character varying", None));
        let mariadb = (Dialect::Mariadb, table("varchar(3)", Some(" NOT NULL DEFAULT ' NOT NULL'")));
        let text = |text: &'static str| Cell::Text(text.into());
        for ((dialect, table), cell, expected) in [
            (&postgres, text("äöü"), ""),
            (&postgres, text("abc "), r#"ALTER TABLE t ALTER COLUMN "name" TYPE character varying"#),
            (&postgres, Cell::Null, r#"ALTER TABLE t ALTER COLUMN "name" DROP NOT NULL"#),
            (&mariadb, text("abcd"), r#"ALTER TABLE t MODIFY COLUMN "name" varchar(7) NOT NULL DEFAULT ' NOT NULL'"#),
            (&mariadb, Cell::Null, r#"ALTER TABLE t MODIFY COLUMN "name" varchar(3) NULL DEFAULT ' NOT NULL'"#),
        ] {
            let mut needs = vec![Need::default(); 3];
            needs[0].add(&table.columns[0], &Cell::Null);
            needs[1].add(&table.columns[1], &cell);
            assert_eq!(dialect.relax(table, &needs).unwrap_or_default(), expected);
        }
    }
}
