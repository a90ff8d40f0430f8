//! Finds where a table differs from the types and the key of its source, and makes the statement that changes that.
//! Only before a truncation, after which the source publishes all rows, may a table be emptied for it. No I/O.

use connector::values::{self, Type};

use super::Dialect;
use super::cell::Kind;
use super::ddl::{Shape, alter_table};
use super::row::{Column, Mapping, Table};

/// A column of the source, and the column of the table that takes it.
pub(super) type Pair<'a> = (&'a values::Column, &'a Column);

/// Replaces the primary key of a table.
pub(super) struct NewKey {
    /// The quoted name of PostgreSQL's constraint, if the table has one.
    pub constraint: Option<String>,
}

/// A change of a table's types or key.
pub(super) struct Reshaping<'a> {
    /// It converts the rows, or is rejected.
    pub statement: String,
    /// The columns that it changes, each with its new type.
    pub retyped: Vec<(&'a Column, String)>,
    pub replaces_key: bool,
}

/// Returns the columns whose type is of another kind than the source's.
pub(super) fn differences<'a>(table: &'a Table, shape: Shape<'a>, mapping: &Mapping) -> Vec<Pair<'a>> {
    let pairs = shape.matched(table, mapping).filter_map(|(column, existing)| Some((column, existing?)));
    pairs.filter(|pair| !mapping.dialect.is_made_for(*pair)).collect()
}

/// Returns those [`differences`] that nobody would choose, because the column refuses or changes ordinary values.
pub(super) fn misfits<'a>(table: &'a Table, shape: Shape<'a>, mapping: &Mapping) -> Vec<Pair<'a>> {
    let mut pairs = differences(table, shape, mapping);
    pairs.retain(|(column, existing)| !may_hold(&existing.kind, &column.of));
    pairs
}

/// Returns those [`differences`] that have arisen since the source had the columns `former`.
pub(super) fn outdated<'a>(
    table: &'a Table,
    former: &[values::Column],
    shape: Shape<'a>,
    mapping: &Mapping,
) -> Vec<Pair<'a>> {
    let mut pairs = differences(table, shape, mapping);
    pairs.retain(|(column, existing)| {
        former.iter().any(|old| old.name == column.name && mapping.dialect.is_made_for((old, *existing)))
    });
    pairs
}

/// Says that a table has not followed its source.
pub(super) fn describe(table: &Table, (column, existing): Pair<'_>, dialect: Dialect) -> String {
    let (wanted, own) = (dialect.type_name(column), &existing.type_name);
    format!("the source's column `{}` needs the type {wanted}, and {} has {own}", column.name, table.quoted)
}

/// Returns the columns of the table that take the source's key, unless they are its primary key or one is missing.
pub(super) fn other_key<'a>(table: &'a Table, shape: Shape<'_>) -> Option<Vec<&'a Column>> {
    let key: Vec<&Column> =
        shape.key.iter().map(|name| Some(&table.columns[table.position(name)?])).collect::<Option<_>>()?;
    let count = table.columns.iter().filter(|column| column.is_primary).count();
    (key.len() != count || key.iter().any(|column| !column.is_primary)).then_some(key)
}

/// Whether the table's primary key is known not to tell apart the rows of a source with `key`: it has only a part of that,
/// or a column that gets no values.
pub(super) fn is_key_outgrown(table: &Table, shape: Shape<'_>, key: &[&Column], mapping: &Mapping) -> bool {
    let own = Vec::from_iter(table.columns.iter().filter(|column| column.is_primary));
    let is_filled = |column: &&Column| {
        column.falls_back_to_default || shape.matched(table, mapping).any(|(_, existing)| existing == Some(*column))
    };
    !own.is_empty() && (own.iter().all(|column| key.contains(column)) || !own.iter().all(is_filled))
}

impl Dialect {
    /// Returns the change that gives `columns` the types of a new table.
    pub(super) fn reshape<'a>(
        self,
        table: &'a Table,
        shape: Shape<'_>,
        columns: &[Pair<'a>],
        new_key: Option<NewKey>,
    ) -> Option<Reshaping<'a>> {
        let replaces_key = new_key.is_some();
        let mut retyped = Vec::new();
        let (key, mut items) = (new_key.as_ref().and_then(|_| other_key(table, shape)), Vec::new());
        if let Some(NewKey { constraint }) = new_key.filter(|_| table.columns.iter().any(|column| column.is_primary)) {
            items.push(constraint.map_or("DROP PRIMARY KEY".into(), |name| format!("DROP CONSTRAINT {name} CASCADE")));
        }
        // MariaDB cannot index a whole text of any length.
        let is_unlimited = |column: &&&Column| column.type_name.ends_with("text") || column.type_name.ends_with("blob");
        let unlimited = key.iter().flatten().filter(|column| self == Dialect::Mariadb && is_unlimited(column));
        let unlimited = unlimited.filter(|column| columns.iter().all(|(_, other)| other.name != column.name));
        let unlimited: Vec<(values::Column, &Column)> = unlimited
            .map(|column| {
                let of = if column.kind == Kind::Binary { Type::Bytes } else { Type::Text };
                (values::Column::new(&column.name, of), *column)
            })
            .collect();
        for (column, existing) in columns.iter().map(|(new, old)| ((*new).clone(), *old)).chain(unlimited) {
            let is_in_key = match &key {
                Some(key) => key.iter().any(|part| part.name == existing.name),
                None => existing.is_primary,
            };
            let of = self.type_within(&column, if is_in_key { shape.key.len().max(1) } else { 0 });
            let name = &existing.quoted;
            // The default is of the former type, so `dependants` sets it again.
            items.push(match self {
                Dialect::Postgres => {
                    format!("ALTER COLUMN {name} DROP DEFAULT, ALTER COLUMN {name} TYPE {of} USING {name}::text::{of}")
                }
                Dialect::Mariadb => {
                    format!("MODIFY COLUMN {name} {of}{}", if existing.is_not_null { " NOT NULL" } else { "" })
                }
            });
            retyped.push((existing, of));
        }
        if let Some(key) = key.filter(|key| !key.is_empty()) {
            let names: Vec<&str> = key.iter().map(|column| column.quoted.as_str()).collect();
            items.push(format!("ADD PRIMARY KEY ({})", names.join(", ")));
        }
        // PostgreSQL checks the new type against an identity before the same statement could drop that.
        let identities = columns.iter().filter(|_| self == Dialect::Postgres);
        let identities: Vec<String> =
            identities.map(|(_, column)| format!("ALTER COLUMN {} DROP IDENTITY IF EXISTS", column.quoted)).collect();
        let statement = alter_table(table, &items)?;
        let statement = alter_table(table, &identities).map(|first| first + "; ").unwrap_or_default() + &statement;
        Some(Reshaping { statement, retyped, replaces_key })
    }

    /// Whether a column is what a new table would have, apart from limits that `autoEvolve` removes when it must.
    fn is_made_for(self, (column, existing): Pair<'_>) -> bool {
        let is_mariadb = self == Dialect::Mariadb;
        let (kind, of) = match (&existing.kind, &column.of) {
            (Kind::Array(kind), Type::Array(of)) => (&**kind, &**of),
            (Kind::Array(_), _) => return false,
            other => other,
        };
        let is_text = |name: &str| name.contains("text") || name.contains("char");
        match (kind, of) {
            // An odd number of bits is that of an unsigned column, and the source's type then has more.
            (Kind::Integer(bits), Type::Int(needed)) => bits % 2 == 0 || needed > bits,
            (Kind::Integer(bits), Type::Unsigned) => *bits > 64,
            (Kind::Integer(_), Type::Bool | Type::Bits(_)) | (Kind::Json, Type::Array(_)) => is_mariadb,
            (Kind::Decimal(_), Type::Unsigned) => !is_mariadb,
            (Kind::Time(digits) | Kind::Duration(digits), Type::Time(needed))
            | (Kind::Duration(digits), Type::Duration(needed))
            | (Kind::Timestamp(digits), Type::DateTime(needed))
            | (Kind::Instant(digits), Type::Instant(needed)) => digits >= needed,
            (Kind::Timestamp(digits), Type::Instant(needed)) => is_mariadb && digits >= needed,
            (Kind::Float | Kind::Double, Type::Float | Type::Double)
            | (Kind::Decimal(_), Type::Decimal(_))
            | (Kind::Binary, Type::Bytes)
            | (Kind::Json, Type::Json)
            | (Kind::Date, Type::Date)
            | (Kind::ZonedTime(_), Type::ZonedTime)
            | (Kind::Interval, Type::Interval | Type::Duration(_))
            | (Kind::Geometry, Type::Geometry) => true,
            (Kind::Other, _) => {
                let (own, wanted) = (&existing.type_name, self.type_name(column));
                *own == wanted
                    || existing.members.is_some() && matches!(of, Type::Text | Type::Set)
                    // MariaDB's JSON is text.
                    || is_text(own) && (is_text(&wanted) || is_mariadb && wanted == "json")
            }
            _ => false,
        }
    }
}

fn may_hold(kind: &Kind, of: &Type) -> bool {
    let is_integer = matches!(of, Type::Bool | Type::Int(_) | Type::Unsigned | Type::Bits(_));
    match (kind, of) {
        (Kind::Array(kind), Type::Array(of)) => may_hold(kind, of),
        (Kind::Array(_), _) => false,
        (Kind::Integer(_), _) => is_integer,
        (Kind::Float | Kind::Double | Kind::Decimal(_), _) => {
            is_integer || matches!(of, Type::Float | Type::Double | Type::Decimal(_))
        }
        (Kind::Date, _) => *of == Type::Date,
        (Kind::Timestamp(_) | Kind::Instant(_), _) => matches!(of, Type::Date | Type::DateTime(_) | Type::Instant(_)),
        (Kind::Time(_) | Kind::Duration(_) | Kind::ZonedTime(_) | Kind::Interval, _) => {
            matches!(of, Type::Time(_) | Type::Duration(_) | Type::ZonedTime | Type::Interval)
        }
        (Kind::Binary | Kind::Geometry, _) => matches!(of, Type::Bytes | Type::Text | Type::Geometry | Type::Bits(_)),
        (Kind::Json | Kind::Other, _) => *of != Type::Bytes,
    }
}
