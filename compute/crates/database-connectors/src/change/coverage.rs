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
    /// The tables of PostgreSQL's publication. Only earlier releases write them; a table that joins it is now a drift.
    published: Option<Names>,
}

impl Coverage {
    /// Returns the stored coverage if it has other lists, or lacks one of the tables that PostgreSQL has `published`.
    pub(crate) fn former(settings: &Settings, output: &Output, published: &Names) -> Result<Option<Coverage>, Error> {
        let stored = output.offset(&settings.offset_name("coverage"));
        let stored = stored.map(Coverage::parse).transpose().map_err(Error::Unavailable)?;
        Ok(stored.filter(|stored| {
            stored.schemas.lists != settings.schemas.lists
                || stored.tables.lists != settings.tables.lists
                || stored.published.as_ref().is_some_and(|names| !published.is_subset(names))
        }))
    }

    /// Returns the coverage of a source whose tables have all had their snapshot.
    pub(crate) fn all() -> Coverage {
        Coverage { schemas: Filter::default(), tables: Filter::default(), published: None }
    }

    /// Notes that all captured tables have had their snapshot.
    pub(crate) async fn store(settings: &Settings, output: &Output) -> Result<(), Error> {
        let (schemas, tables) = (settings.schemas.lists.clone(), settings.tables.lists.clone());
        output.checkpoint(
            &settings.offset_name("coverage"),
            connector::json!(Stored { schemas, tables, published: None }),
        );
        output.flush().await
    }

    pub(crate) fn has(&self, schema: &str, table: &str) -> bool {
        self.schemas.passes(schema)
            && self.tables.passes(&format!("{schema}.{table}"))
            && self.published.as_ref().is_none_or(|names| names.contains(&(schema.into(), table.into())))
    }

    fn parse(stored: connector::Value) -> Result<Coverage, String> {
        let Stored { schemas, tables, published } = serde_json::from_value(stored)
            .map_err(|error| format!("the stored lists of tables cannot be read: {error}"))?;
        Ok(Coverage { schemas: Filter::of(schemas, "schema")?, tables: Filter::of(tables, "table")?, published })
    }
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
