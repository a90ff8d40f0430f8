//! Remembers which tables a source has captured, so that one that is added later gets a snapshot.

use std::collections::BTreeSet;

use connector::{Error, Output};
use serde::{Deserialize, Serialize};

use super::settings::{Filter, Settings};

/// The tables whose rows are in their topics. It has the lists instead of names, because the log has all rows of a
/// table that is created later.
pub(crate) struct Coverage {
    schemas: Filter,
    tables: Filter,
    published: Option<Names>,
}

/// Pairs of schema and table.
pub(crate) type Names = BTreeSet<(String, String)>;

/// What is stored in the offset topic. A pair of lists is that of the included and that of the excluded names.
#[derive(Serialize, Deserialize)]
struct Stored {
    schemas: [Vec<String>; 2],
    tables: [Vec<String>; 2],
    /// The tables of PostgreSQL's publication, unless it has all.
    published: Option<Names>,
}

impl Coverage {
    /// Returns the stored coverage if it differs from the present one.
    pub(crate) fn former(
        settings: &Settings,
        output: &Output,
        published: Option<&Names>,
    ) -> Result<Option<Coverage>, Error> {
        let stored = output.offset(&settings.offset_name("coverage"));
        let stored = stored.filter(|stored| *stored != present(settings, published));
        stored.map(Coverage::parse).transpose().map_err(Error::Unavailable)
    }

    /// Returns the coverage of a source whose tables have all had their snapshot.
    pub(crate) fn all() -> Coverage {
        Coverage { schemas: Filter::default(), tables: Filter::default(), published: None }
    }

    /// Notes that all captured tables have had their snapshot.
    pub(crate) async fn store(settings: &Settings, output: &Output, published: Option<&Names>) -> Result<(), Error> {
        output.checkpoint(&settings.offset_name("coverage"), present(settings, published));
        output.flush().await
    }

    /// Forgets the snapshots of the tables that are not among `published`, because their changes are being missed.
    pub(crate) async fn restrict(settings: &Settings, output: &Output, published: &Names) -> Result<(), Error> {
        let name = settings.offset_name("coverage");
        let Some(stored) = output.offset(&name) else { return Ok(()) };
        let mut stored = Stored::parse(stored).map_err(Error::Unavailable)?;
        stored.published = Some(stored.published.map_or_else(|| published.clone(), |names| &names & published));
        output.checkpoint(&name, connector::json!(stored));
        output.flush().await
    }

    pub(crate) fn has(&self, schema: &str, table: &str) -> bool {
        self.schemas.passes(schema)
            && self.tables.passes(&format!("{schema}.{table}"))
            && self.published.as_ref().is_none_or(|names| names.contains(&(schema.into(), table.into())))
    }

    fn parse(stored: connector::Value) -> Result<Coverage, String> {
        let Stored { schemas, tables, published } = Stored::parse(stored)?;
        Ok(Coverage { schemas: Filter::of(schemas, "schema")?, tables: Filter::of(tables, "table")?, published })
    }
}

impl Stored {
    fn parse(stored: connector::Value) -> Result<Stored, String> {
        serde_json::from_value(stored).map_err(|error| format!("the stored lists of tables cannot be read: {error}"))
    }
}

fn present(settings: &Settings, published: Option<&Names>) -> connector::Value {
    let (schemas, tables) = (settings.schemas.lists.clone(), settings.tables.lists.clone());
    connector::json!(Stored { schemas, tables, published: published.cloned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form() {
        let golden = r#"{"schemas":[[],["x"]],"tables":[["s.t.*"],[]],"published":[["s","t1"],["s","u"]]}"#;
        let coverage = Coverage::parse(serde_json::from_str(golden).unwrap()).unwrap();
        assert_eq!(["t1", "t2", "u"].map(|table| coverage.has("s", table)), [true, false, false]);
    }
}
