//! The definition of a table, as far as it gives the values in the binlog their names and meaning.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::charsets::Charsets;
use super::tokens::{Cursor, Token};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Definition {
    pub columns: Vec<Column>,
    pub key: Vec<String>,
    /// The character set of new columns.
    pub charset: String,
    /// The number of columns after the last one that MariaDB keeps for unique hash indexes.
    pub hidden: usize,
    /// The names that columns have lost, in lower case. Copies still have their values.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_names: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Column {
    pub name: String,
    #[serde(rename = "type")]
    pub kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Signed,
    Unsigned,
    Float,
    Decimal,
    Bit,
    Temporal,
    /// With its character set, which is `binary` for bytes.
    Text(String),
    Enum(Vec<String>),
    Set(Vec<String>),
    Geometry,
    Uuid,
    Inet4,
    Inet6,
}

/// A column as `CREATE TABLE` and `ALTER TABLE` declare it.
struct Declared<'a> {
    column: Column,
    is_key: bool,
    place: Option<Place<'a>>,
}

enum Place<'a> {
    First,
    After(&'a str),
}

/// How an item begins that is an index, a constraint or something else than a column.
pub(super) const NO_COLUMN: &[&str] = &[
    "CONSTRAINT",
    "PRIMARY",
    "UNIQUE",
    "KEY",
    "INDEX",
    "FULLTEXT",
    "SPATIAL",
    "FOREIGN",
    "CHECK",
    "PARTITION",
    "VECTOR INDEX",
    "VECTOR KEY",
    "PERIOD FOR",
    "PERIOD IF",
    "SYSTEM VERSIONING",
];

impl Definition {
    /// Parses what follows the name in `CREATE TABLE`. `None` means that it is not understood.
    pub(super) fn create(mut rest: Cursor<'_>, database_charset: &str) -> Option<Definition> {
        let items = rest.group()?;
        let charset = charset_option(rest).unwrap_or_else(|| database_charset.into());
        let mut table = Definition { charset, ..Definition::default() };
        for item in items.items() {
            if item.is_at(NO_COLUMN) {
                table.set_key(item);
            } else {
                table.place(declare(item, &table.charset)?, None)?;
            }
        }
        Some(table)
    }

    /// Applies what follows the name in `ALTER TABLE`.
    ///
    /// As in the server, every item names the columns as they were before the statement, except after `AFTER`.
    pub(super) fn altered(&self, rest: Cursor<'_>) -> Option<Definition> {
        let mut table = self.clone();
        let is_about_column = |item: &Cursor<'_>| item.is_at(&["ADD", "DROP", "CHANGE", "MODIFY", "ALTER", "RENAME"]);
        let options = || rest.items().filter(|item| !is_about_column(item));
        let converted = options().find(|item| item.is_at(&["CONVERT TO"])).and_then(charset_option);
        table.charset = options().filter_map(charset_option).last().unwrap_or(table.charset);
        if table.charset == "default" {
            return None;
        }

        let mut kept: Vec<Option<Column>> = self.columns.iter().cloned().map(Some).collect();
        let (mut placed, mut new_key) = (Vec::new(), None);
        for mut item in rest.items() {
            if item.eat("ADD") {
                if item.is_at(NO_COLUMN) {
                    new_key = primary_key(item).or(new_key);
                    continue;
                }
                item.eat("COLUMN");
                let is_optional = item.eat("IF NOT EXISTS");
                for item in item.group().unwrap_or(item).items() {
                    if item.is_at(NO_COLUMN) {
                        new_key = primary_key(item).or(new_key);
                        continue;
                    }
                    let declared = declare(item, &table.charset)?;
                    if !(is_optional && self.position(&declared.column.name).is_some()) {
                        placed.push((declared, false));
                    }
                }
            } else if item.eat("DROP") {
                if item.is_at(NO_COLUMN) {
                    item.eat_any(&["INDEX", "KEY", "CONSTRAINT"]);
                    item.eat("IF EXISTS");
                    if item.name().is_some_and(|name| name.eq_ignore_ascii_case("PRIMARY")) {
                        table.key.clear();
                    }
                } else if let Some(at) = self.existing(&mut item)? {
                    kept[at] = None;
                }
            } else if item.is_at(&["CHANGE", "MODIFY"]) {
                let keeps_name = item.is_at(&["MODIFY"]);
                item.next();
                let mut declaration = item;
                if let Some(at) = self.existing(&mut item)? {
                    declaration.eat("COLUMN");
                    declaration.eat("IF EXISTS");
                    let declared = declare(if keeps_name { declaration } else { item }, &table.charset)?;
                    kept[at] = Some(declared.column.clone());
                    placed.push((declared, true));
                }
            } else if item.eat("RENAME COLUMN")
                && let Some(at) = self.existing(&mut item)?
            {
                item.eat("TO");
                kept[at].as_mut()?.name = item.name()?.into();
            }
        }

        let renamed = |name: &String| Some(kept[self.position(name)?].as_ref()?.name.clone());
        table.key = new_key.unwrap_or_else(|| table.key.iter().filter_map(renamed).collect());
        table.columns = kept.into_iter().flatten().collect();
        for (declared, exists) in placed {
            let at = if exists { Some(table.position(&declared.column.name)?) } else { None };
            table.place(declared, at)?;
        }
        if let Some(converted) = converted {
            for column in &mut table.columns {
                if matches!(&column.kind, Kind::Text(charset) if charset != "binary") {
                    column.kind = Kind::Text(converted.clone());
                }
            }
        }
        table.remember_columns(self);
        Some(table)
    }

    /// Notes the columns that an earlier definition has or had, and that this one lacks.
    pub(super) fn remember_columns(&mut self, former: &Definition) {
        self.former_names.clone_from(&former.former_names);
        self.former_names.extend(former.columns.iter().map(|column| column.name.to_lowercase()));
        for column in &self.columns {
            self.former_names.remove(&column.name.to_lowercase());
        }
    }

    /// The server prints `?` for each character of an `ENUM` or `SET` that `utf8mb3` lacks.
    pub(super) fn has_doubtful_members(&self) -> bool {
        self.columns.iter().any(|column| match &column.kind {
            Kind::Enum(members) | Kind::Set(members) => members.iter().any(|member| member.contains('?')),
            _ => false,
        })
    }

    /// Takes the members with a `?` from the `present` definition. Returns whether that has had all of them.
    pub(super) fn complete_members(&mut self, present: &Definition) -> bool {
        // With the character set `binary`, it prints one for each byte.
        let printed =
            |member: &str| ["?", "????"].map(|marks| member.replace(|character| character >= '\u{fffd}', marks));
        let mut is_complete = true;
        for column in &mut self.columns {
            let (Kind::Enum(members) | Kind::Set(members)) = &mut column.kind else { continue };
            let known: &[String] = match present.position(&column.name).map(|at| &present.columns[at].kind) {
                Some(Kind::Enum(known) | Kind::Set(known)) => known,
                _ => &[],
            };
            for (index, member) in members.iter_mut().enumerate().filter(|(_, member)| member.contains('?')) {
                match known.get(index).filter(|known| **known == *member || printed(known).contains(member)) {
                    Some(known) => member.clone_from(known),
                    None => is_complete = false,
                }
            }
        }
        is_complete
    }

    pub(super) fn position(&self, name: &str) -> Option<usize> {
        let name = name.to_lowercase();
        self.columns.iter().position(|column| column.name.to_lowercase() == name)
    }

    /// Reads `[COLUMN] [IF EXISTS] name`. The inner `None` is a column that need not exist and does not.
    fn existing(&self, item: &mut Cursor<'_>) -> Option<Option<usize>> {
        item.eat("COLUMN");
        let is_optional = item.eat("IF EXISTS");
        let at = self.position(item.name()?);
        (is_optional || at.is_some()).then_some(at)
    }

    /// Adds a column, or moves the one that is `at` an index.
    fn place(&mut self, declared: Declared<'_>, at: Option<usize>) -> Option<()> {
        let Declared { column, is_key, place } = declared;
        if let Some(at) = at {
            self.columns.remove(at);
        }
        if self.position(&column.name).is_some() {
            return None;
        }
        if is_key {
            self.key = vec![column.name.clone()];
        }
        let at = match place {
            None => at.unwrap_or(self.columns.len()),
            Some(Place::First) => 0,
            Some(Place::After(name)) => self.position(name)? + 1,
        };
        self.columns.insert(at, column);
        Some(())
    }

    fn set_key(&mut self, item: Cursor<'_>) {
        if let Some(key) = primary_key(item) {
            self.key = key;
        }
    }
}

/// Finds the character set among the options of a table or a database.
pub(super) fn charset_option(mut options: Cursor<'_>) -> Option<String> {
    let mut found = None;
    while !options.0.is_empty() && !options.is_at(&["SELECT"]) {
        if !eat_charset(&mut options, &mut found) {
            options.next();
        }
    }
    found
}

/// Reads `CHARACTER SET name` or `COLLATE name`, if one comes next.
fn eat_charset(rest: &mut Cursor<'_>, charset: &mut Option<String>) -> bool {
    let is_collation = rest.eat("COLLATE");
    if !is_collation && !rest.eat_any(&["CHARACTER SET", "CHAR SET", "CHARSET"]) {
        return false;
    }
    rest.symbol('=');
    // The name of a collation begins with that of its character set, unless it serves several.
    let name = rest.name().unwrap_or_default().to_ascii_lowercase();
    match name.split('_').next() {
        Some("uca1400") | None => {}
        Some("default") if is_collation => {}
        Some("utf8") => *charset = Some("utf8mb3".into()),
        Some(name) => *charset = Some(name.into()),
    }
    true
}

fn primary_key(mut item: Cursor<'_>) -> Option<Vec<String>> {
    item.seek("PRIMARY KEY").then_some(())?;
    let parts = item.0.iter().find_map(|token| Cursor(std::slice::from_ref(token)).group())?;
    let columns = parts.items().filter(|part| !{ *part }.seek("WITHOUT OVERLAPS"));
    columns.map(|mut part| part.name().map(String::from)).collect()
}

fn declare<'a>(mut rest: Cursor<'a>, table_charset: &str) -> Option<Declared<'a>> {
    let name = rest.name()?.to_owned();
    let mut charset = rest.is_at(&["NATIONAL", "NCHAR", "NVARCHAR"]).then(|| "utf8mb3".to_owned());
    rest.eat("NATIONAL");
    let type_name = if rest.eat("LONG VARBINARY") { "blob".into() } else { rest.name()?.to_ascii_lowercase() };
    let list = if matches!(type_name.as_str(), "enum" | "set") { rest.group() } else { None };

    let (mut is_unsigned, mut is_key, mut place) = (type_name == "serial", false, None);
    while !rest.0.is_empty() {
        if eat_charset(&mut rest, &mut charset) || rest.eat("UNIQUE KEY") {
            continue;
        }
        let Some(Token::Word(word)) = rest.next() else { continue };
        match word.to_ascii_lowercase().as_str() {
            "unsigned" | "zerofill" => is_unsigned = true,
            "ascii" => charset = Some("latin1".into()),
            "unicode" => charset = Some("ucs2".into()),
            "byte" => charset = Some("binary".into()),
            "key" => is_key = true,
            "first" => place = Some(Place::First),
            "after" => place = Some(Place::After(rest.name()?)),
            // What follows is a name or a value, which may look like a keyword.
            "default" | "references" => while rest.name().is_some() && rest.symbol('.') {},
            _ => {}
        }
    }
    let kind = match type_name.as_str() {
        "tinyint" | "smallint" | "mediumint" | "middleint" | "int" | "integer" | "bigint" | "int1" | "int2"
        | "int3" | "int4" | "int8" | "bool" | "boolean" | "serial" => {
            if is_unsigned {
                Kind::Unsigned
            } else {
                Kind::Signed
            }
        }
        "float" | "float4" | "float8" | "double" | "real" => Kind::Float,
        "decimal" | "dec" | "numeric" | "fixed" => Kind::Decimal,
        "bit" => Kind::Bit,
        "date" | "time" | "datetime" | "timestamp" | "year" => Kind::Temporal,
        "char" | "character" | "nchar" | "varchar" | "nvarchar" | "tinytext" | "text" | "mediumtext" | "longtext"
        | "long" => Kind::Text(charset.unwrap_or_else(|| table_charset.into())),
        "json" => Kind::Text("utf8mb4".into()),
        "binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob" | "vector" => {
            Kind::Text("binary".into())
        }
        "enum" => Kind::Enum(members(list?, charset.as_deref().unwrap_or(table_charset))?),
        "set" => Kind::Set(members(list?, charset.as_deref().unwrap_or(table_charset))?),
        "geometry" | "point" | "linestring" | "polygon" | "multipoint" | "multilinestring" | "multipolygon"
        | "geometrycollection" | "geomcollection" => Kind::Geometry,
        "uuid" => Kind::Uuid,
        "inet4" => Kind::Inet4,
        "inet6" => Kind::Inet6,
        _ => return None,
    };
    Some(Declared { column: Column { name, kind }, is_key, place })
}

/// A hexadecimal member has the bytes of the column's character set.
fn members(list: Cursor<'_>, charset: &str) -> Option<Vec<String>> {
    let member = |item: Cursor<'_>| match item.0 {
        [Token::Quoted(text)] => Some(text.trim_end_matches(' ').to_owned()),
        [Token::Word(x), Token::Quoted(hex)] if x.eq_ignore_ascii_case("x") => {
            let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
            let bytes: Option<Vec<u8>> = (0..hex.len()).step_by(2).map(byte).collect();
            Some(Charsets::default().get(charset)?.decode(&bytes?).trim_end_matches(' ').to_owned())
        }
        _ => None,
    };
    list.items().map(member).collect()
}
