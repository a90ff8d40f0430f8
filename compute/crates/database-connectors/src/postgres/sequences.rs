//! Publishes the values of sequences, which the log lacks, so that the copy of a database can take over.

use std::collections::HashMap;

use connector::Error;

use super::PostgresSource;
use super::connection::Connection;
use crate::change::Publisher;
use crate::change::drift::Name;

/// Lists each sequence with the table that owns it. It has no value if it is unused, or if the user may not read it.
const SEQUENCES: &str = "
    SELECT nspname, s.relname, t.relname,
           CASE WHEN has_sequence_privilege(s.oid, 'SELECT, USAGE') THEN pg_sequence_last_value(s.oid) END
    FROM pg_sequence JOIN pg_class s ON s.oid = seqrelid AND s.relpersistence = 'p'
    JOIN pg_namespace n ON n.oid = s.relnamespace
    LEFT JOIN pg_depend ON (classid, objid, refclassid) = (s.tableoid, s.oid, s.tableoid) AND deptype IN ('a', 'i')
    LEFT JOIN pg_class t ON t.oid = refobjid";

/// A property cannot be split into chunks.
const SEQUENCES_PER_MESSAGE: usize = 200;

impl PostgresSource {
    /// Publishes the sequences whose values are not those in `known`. The lists must have their names or their owners'.
    pub(super) async fn publish_sequences(
        &self,
        connection: &mut Connection,
        publisher: &Publisher<'_>,
        known: &mut HashMap<Name, i64>,
    ) -> Result<(), Error> {
        if !self.settings.has_transactions {
            return Ok(());
        }
        let Some(rows) = connection.texts_unless_locked(SEQUENCES).await? else { return Ok(()) };
        let captured = |[schema, name, owner, value]: [String; 4]| {
            let is_captured = self.settings.captures(&schema, if owner.is_empty() { &name } else { &owner });
            Some(((schema, name), value.parse().ok().filter(|_| is_captured)?))
        };
        let present: HashMap<Name, i64> = rows.into_iter().filter_map(captured).collect();
        let changed: Vec<_> = present.iter().filter(|(name, value)| known.get(*name) != Some(*value)).collect();
        for part in changed.chunks(SEQUENCES_PER_MESSAGE) {
            publisher.publish_sequences(connector::json!(part).to_string()).await?;
        }
        *known = present;
        Ok(())
    }
}
