//! Remembers the tables whose rows DDL has changed, which no log records, until a snapshot has published them.
//!
//! **Invariant:** a drift is stored before the position or the definitions from which it could be found again.

use std::collections::BTreeSet;

use connector::{Error, Output};
use serde::{Deserialize, Serialize};

use super::settings::{Repair, Settings};

/// The number of dropped tables that are remembered in case they return.
const MAX_DROPPED: usize = 1000;

/// The schema and the name under which a table is published.
pub(crate) type Name = (String, String);

/// What a statement may have done to the rows of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Rows were added or have other values. The number is PostgreSQL's id of the table or partition that stores them.
    Changed(Option<u32>),
    /// The table or partition with this id has joined PostgreSQL's publication, and the log lacks its earlier rows.
    Joined(u32),
    Removed,
    /// No table has the name any more.
    Dropped,
}

/// What is stored in the offset topic, with the oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Drifts(Vec<Drift>);

/// How a table differs from what has been published of it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Drift {
    name: Name,
    has_changed_rows: bool,
    /// The ids of [`Cause::Changed`].
    pub parts: BTreeSet<u32>,
    has_removed_rows: bool,
    has_key: bool,
    is_dropped: bool,
    /// A part has [joined](Cause::Joined), so its snapshot is due whatever `ddl.handling.mode` says.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unpublished: bool,
}

impl Drifts {
    /// A table that has left the lists is forgotten.
    fn load(settings: &Settings, output: &Output) -> Result<Drifts, Error> {
        let stored = output.offset(&settings.offset_name("drift")).map(serde_json::from_value).transpose();
        let stored = stored.map_err(|error| Error::unavailable("the stored effects of DDL cannot be read", &error))?;
        let mut drifts: Drifts = stored.unwrap_or_default();
        drifts.0.retain(|drift| settings.captures(&drift.name.0, &drift.name.1));
        Ok(drifts)
    }

    /// Shows the stored drifts in the status, which a new process begins without.
    pub(crate) async fn report(settings: &Settings, output: &Output) -> Result<(), Error> {
        let drifts = Drifts::load(settings, output)?;
        drifts.0.iter().filter(|drift| !drift.is_dropped).for_each(|drift| drift.warn(settings.repair, output));
        drifts.store(settings, output).await
    }

    /// Stores and reports what was `found`. `has_key` answers for the tables that are known to exist.
    pub(crate) async fn record(
        settings: &Settings,
        output: &Output,
        found: &[(Name, Cause)],
        has_key: impl Fn(&Name) -> Option<bool>,
    ) -> Result<(), Error> {
        let mut drifts = Drifts::load(settings, output)?;
        found.iter().for_each(|(name, cause)| drifts.add(name, *cause));
        for drift in &mut drifts.0 {
            let mut is_new = found.iter().any(|(name, _)| *name == drift.name);
            if let Some(has_key) = has_key(&drift.name) {
                drift.has_key = has_key || settings.key_columns(&drift.name.0, &drift.name.1).is_some();
                is_new |= std::mem::take(&mut drift.is_dropped);
            }
            if is_new {
                drift.warn(settings.repair, output);
            }
        }
        let excess = drifts.0.iter().filter(|drift| drift.is_dropped).count().saturating_sub(MAX_DROPPED);
        drifts.0.extract_if(.., |drift| drift.is_dropped).take(excess).for_each(drop);
        drifts.store(settings, output).await
    }

    /// Returns the drifts for which the source takes a snapshot.
    pub(crate) fn due(settings: &Settings, output: &Output) -> Result<Drifts, Error> {
        let mut drifts = Drifts::load(settings, output)?;
        drifts.0.retain(|drift| drift.is_due(settings.repair));
        Ok(drifts)
    }

    /// Returns the tables that are gone, and that a snapshot will replace if they return. So a copy can do without their
    /// changes, which need not fit the rows that an earlier table of the same name has left there.
    pub(crate) fn dropped(settings: &Settings, output: &Output) -> Result<BTreeSet<Name>, Error> {
        let mut drifts = Drifts::load(settings, output)?;
        drifts.0.retain(|drift| drift.is_dropped && settings.repair == Repair::Replace);
        Ok(drifts.names())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn names(&self) -> BTreeSet<Name> {
        self.0.iter().map(|drift| drift.name.clone()).collect()
    }

    pub(crate) fn get(&self, name: &Name) -> Option<&Drift> {
        self.0.iter().find(|drift| drift.name == *name)
    }

    /// Whether the snapshot for which these drifts are due begins a table with a truncation.
    pub(crate) fn truncates(&self, settings: &Settings, name: &Name) -> bool {
        settings.has_transactions || self.get(name).is_some_and(|drift| drift.truncates(settings.repair))
    }

    /// Notes that a snapshot, for which these drifts were [due](Self::due), has published the tables in `read`.
    pub(crate) async fn settle(
        &self,
        settings: &Settings,
        output: &Output,
        read: &BTreeSet<Name>,
    ) -> Result<(), Error> {
        let mut drifts = Drifts::load(settings, output)?;
        for drift in &mut drifts.0 {
            let due = self.get(&drift.name);
            if read.contains(&drift.name) {
                // The changes before the snapshot may have added a partition that it has not read.
                let partial = due.filter(|_| !self.truncates(settings, &drift.name));
                drift.parts.retain(|id| partial.is_some_and(|due| !due.parts.contains(id)));
                drift.has_changed_rows = !drift.parts.is_empty();
                drift.is_unpublished = false;
                drift.has_removed_rows &= !self.truncates(settings, &drift.name);
            } else if due.is_some() {
                drift.is_dropped = true;
                drift.warn(settings.repair, output);
            }
        }
        drifts.0.retain(|drift| drift.has_changed_rows || drift.has_removed_rows);
        drifts.store(settings, output).await
    }

    fn add(&mut self, name: &Name, cause: Cause) {
        let known = self.0.extract_if(.., |drift| drift.name == *name).next();
        let mut drift = known.unwrap_or_else(|| Drift { name: name.clone(), ..Drift::default() });
        match cause {
            Cause::Changed(part) => {
                drift.has_changed_rows = true;
                drift.parts.extend(part);
            }
            Cause::Joined(part) => {
                (drift.has_changed_rows, drift.is_unpublished) = (true, true);
                drift.parts.insert(part);
            }
            Cause::Removed | Cause::Dropped => drift.has_removed_rows = true,
        }
        drift.is_dropped = cause == Cause::Dropped;
        self.0.push(drift);
    }

    async fn store(&self, settings: &Settings, output: &Output) -> Result<(), Error> {
        output.checkpoint(&settings.offset_name("drift"), connector::json!((!self.is_empty()).then_some(self)));
        output.flush().await
    }
}

impl Drift {
    /// Whether its snapshot begins with a truncation, and so needs all rows.
    fn truncates(&self, repair: Repair) -> bool {
        repair == Repair::Replace && self.needs_truncation()
    }

    /// Without a key, a row that is published again would be in a copy twice.
    fn needs_truncation(&self) -> bool {
        self.has_removed_rows || !self.has_key
    }

    fn is_due(&self, repair: Repair) -> bool {
        match repair {
            _ if self.is_dropped => false,
            Repair::Warn => self.is_unpublished,
            Repair::Snapshot => self.is_unpublished || self.has_changed_rows && self.has_key,
            Repair::Replace => true,
        }
    }

    fn warn(&self, repair: Repair, output: &Output) {
        let (schema, table) = &self.name;
        let mode = match repair {
            _ if self.is_dropped => return output.warn(&format!("{schema}.{table} is gone, and copies keep its rows")),
            _ if self.is_unpublished && !self.has_removed_rows => {
                let effect = "so a snapshot stands for its earlier changes, and lacks the rows that were deleted: \
                              to capture all, run ALTER PUBLICATION in the transaction that creates a table";
                return output.warn(&format!("{schema}.{table} had rows before it joined the publication, {effect}"));
            }
            Repair::Warn | Repair::Snapshot if self.needs_truncation() => "replace",
            Repair::Warn => "snapshot",
            Repair::Snapshot | Repair::Replace => return,
        };
        let effect = if self.has_removed_rows { "removed" } else { "added or changed" };
        output.warn(&format!(
            "copies of {schema}.{table} may differ, because the log lacks the rows that DDL has {effect}: \
             ddl.handling.mode={mode} publishes the table again"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_and_what_each_mode_repairs() {
        let golden = r#"[{"name":["s","t"],"has_changed_rows":true,"parts":[7],"has_removed_rows":false,
            "has_key":true,"is_dropped":false}]"#;
        let (mut drifts, name) = (serde_json::from_str::<Drifts>(golden).unwrap(), ("s".into(), "t".into()));
        assert_eq!(connector::json!(drifts), golden.parse::<connector::Value>().unwrap());
        for (cause, due, truncates) in [
            (Cause::Changed(Some(8)), [false, true, true], false),
            (Cause::Removed, [false, true, true], true),
            (Cause::Dropped, [false; 3], true),
        ] {
            drifts.add(&name, cause);
            let drift = drifts.get(&name).unwrap();
            assert_eq!([Repair::Warn, Repair::Snapshot, Repair::Replace].map(|mode| drift.is_due(mode)), due);
            assert_eq!((drift.truncates(Repair::Replace), drift.truncates(Repair::Snapshot)), (truncates, false));
            assert_eq!(drift.parts, [7, 8].into());
        }
        drifts.add(&name, Cause::Joined(9));
        assert!(drifts.get(&name).unwrap().is_due(Repair::Warn));
        assert_eq!(connector::json!(drifts)[0]["is_unpublished"], true);
    }
}
