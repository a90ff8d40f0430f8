//! Advances the sequences of a copy in PostgreSQL, so that it can take over. MariaDB's `AUTO_INCREMENT` follows by itself.
//!
//! **Invariant:** a sequence is past the values of a transaction before that commits, and it never goes back.

use std::collections::HashMap;

use connector::Error;

use super::super::Dialect;
use super::super::row::{Range, Table};
use super::Target;
use crate::change::drift::Name;
use crate::change::unlogged::{self, SEQUENCES};

/// Lists the columns whose identity or default is a sequence. A partition may have those of its root.
const NUMBERED: &str = r"
    SELECT json_agg(json_build_array(attname, s.oid::regclass::text))::text FROM pg_attribute, LATERAL (
        SELECT objid FROM pg_depend
        WHERE (classid, refclassid) = ('pg_class'::regclass, 'pg_class'::regclass) AND deptype = 'i'
          AND refobjid = attrelid AND refobjsubid = attnum
        UNION SELECT refobjid FROM pg_attrdef d JOIN pg_depend ON classid = d.tableoid AND objid = d.oid
        WHERE refclassid = 'pg_class'::regclass AND adrelid = attrelid AND adnum = attnum
          AND CASE WHEN adrelid = attrelid THEN pg_get_expr(adbin, adrelid) ~ '^nextval[(][^(]*[)]$' END) AS used(id)
    JOIN pg_class s ON s.oid = used.id AND relkind = 'S'
    WHERE attrelid IN (to_regclass($1), to_regclass($2)) AND attgenerated = ''";

const MAY_ADVANCE: &str = "
    SELECT (has_sequence_privilege(seqrelid, 'SELECT') AND has_sequence_privilege(seqrelid, 'UPDATE'))::text
    FROM pg_sequence WHERE seqrelid = to_regclass($1)";

/// What the copy knows of its sequences. Both maps have the quoted name of a sequence as their key.
#[derive(Default)]
pub(super) struct Sequences {
    /// The values that have been written since the sequence was advanced.
    used: HashMap<String, Range>,
    may_advance: HashMap<String, bool>,
}

impl Sequences {
    pub(super) fn note(&mut self, sequence: &str, values: Range) {
        let known = self.used.entry(sequence.into()).or_insert(values);
        *known = known.with(values);
    }
}

impl Target {
    /// Returns the index of each column that has a sequence, with that sequence.
    pub(super) async fn numbered_columns(&mut self, table: &Table) -> Result<Vec<(usize, String)>, Error> {
        if self.options.mapping.dialect != Dialect::Postgres {
            return Ok(Vec::new());
        }
        let found = self.session.text(NUMBERED, &[&table.quoted, &table.root]).await?;
        let found: Vec<(String, String)> = serde_json::from_str(found.as_deref().unwrap_or("[]"))
            .map_err(|error| Error::unavailable("cannot read the sequences of a table", &error))?;
        Ok(found.into_iter().filter_map(|(column, sequence)| Some((table.position(&column)?, sequence))).collect())
    }

    /// Takes the values of the source's sequences for those with the same names.
    pub(super) async fn follow_sequences(&mut self, property: &str) -> Result<(), Error> {
        if self.options.mapping.dialect != Dialect::Postgres {
            return Ok(());
        }
        for (name, value) in unlogged::parse::<Vec<(Name, i64)>>(SEQUENCES, property)? {
            let name = self.name_of(&name)?;
            self.sequences.note(&name, Range::of(value));
        }
        self.advance_sequences().await
    }

    /// No rollback undoes this.
    pub(super) async fn advance_sequences(&mut self) -> Result<(), Error> {
        for (name, Range { least, greatest }) in std::mem::take(&mut self.sequences.used) {
            if !self.sequences.may_advance.contains_key(&name) {
                let Some(answer) = self.session.text(MAY_ADVANCE, &[&name]).await? else { continue };
                if answer != "true" {
                    tracing::warn!(
                        sequence = name,
                        "the sequence stays behind the source: grant SELECT and UPDATE on it"
                    );
                }
                self.sequences.may_advance.insert(name.clone(), answer == "true");
            }
            if self.sequences.may_advance[&name] {
                let statement = format!(
                    "SELECT setval(seqrelid, used)::text FROM {name} s JOIN pg_sequence ON seqrelid = s.tableoid,
                         LATERAL (SELECT CASE WHEN seqincrement > 0 THEN $2::int8 ELSE $1::int8 END) AS u(used)
                     WHERE used BETWEEN seqmin AND seqmax AND (used::numeric - last_value) * seqincrement >= 0"
                );
                self.session.text(&statement, &[&least.to_string(), &greatest.to_string()]).await?;
            }
        }
        Ok(())
    }
}
