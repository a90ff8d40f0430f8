//! Remembers the tables whose rows DDL has changed, which no log records, until a snapshot has published them. A drift
//! that `ddl.handling.mode` allows no snapshot to repair stops the source.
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
    pub name: Name,
    has_changed_rows: bool,
    /// The ids of [`Cause::Changed`].
    pub parts: BTreeSet<u32>,
    has_removed_rows: bool,
    has_key: bool,
    pub is_dropped: bool,
    /// It is dropped, and copies still have its rows. Releases before 0.9 did not store this, and a table that was dropped
    /// in their time is left alone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_left_rows: bool,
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
                drift.has_left_rows = false;
                is_new |= std::mem::take(&mut drift.is_dropped);
            }
            drift.has_left_rows &= settings.empties_dropped_tables;
            if is_new {
                drift.warn(settings.repair, output);
            }
        }
        let is_past = |drift: &Drift| drift.is_dropped && !drift.is_due(settings.repair);
        let excess = drifts.0.iter().filter(|drift| is_past(drift)).count().saturating_sub(MAX_DROPPED);
        drifts.0.extract_if(.., |drift| is_past(drift)).take(excess).for_each(drop);
        drifts.store(settings, output).await
    }

    /// Returns the drifts for which the source takes a snapshot.
    ///
    /// # Errors
    /// Another drift stops the source.
    pub(crate) fn due(settings: &Settings, output: &Output) -> Result<Drifts, Error> {
        let mut drifts = Drifts::load(settings, output)?;
        drifts.check(settings)?;
        drifts.0.retain(|drift| drift.is_due(settings.repair));
        Ok(drifts)
    }

    fn check(&self, settings: &Settings) -> Result<(), Error> {
        let stays = |drift: &&Drift| !drift.is_due(settings.repair) && (!drift.is_dropped || drift.has_left_rows);
        match self.0.iter().filter(stays).find_map(|drift| drift.problem(settings.repair)) {
            Some(problem) if !settings.accepts_drift => settings.allow_gap(&problem),
            _ => Ok(()),
        }
    }

    /// Returns the tables that are gone, and that a snapshot will replace if they return. So a copy can do without their
    /// changes, which need not fit the rows that an earlier table of the same name has left there.
    pub(crate) fn dropped(settings: &Settings, output: &Output) -> Result<BTreeSet<Name>, Error> {
        let mut drifts = Drifts::load(settings, output)?;
        drifts.0.retain(|drift| drift.is_dropped && settings.repair == Repair::Replace);
        Ok(drifts.0.into_iter().map(|drift| drift.name).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the tables that are not known to be dropped.
    pub(crate) fn names(&self) -> BTreeSet<Name> {
        self.0.iter().filter(|drift| !drift.is_dropped).map(|drift| drift.name.clone()).collect()
    }

    /// Returns the drifts that are due, but whose tables the snapshot has not `read`. It truncates those that are gone.
    pub(crate) fn unread<'a>(
        &'a self,
        settings: &'a Settings,
        read: &'a BTreeSet<Name>,
    ) -> impl Iterator<Item = &'a Drift> {
        self.0.iter().filter(|drift| settings.repair == Repair::Replace && !read.contains(&drift.name))
    }

    pub(crate) fn get(&self, name: &Name) -> Option<&Drift> {
        self.0.iter().find(|drift| drift.name == *name)
    }

    /// Whether the snapshot for which these drifts are due begins a table with a truncation.
    pub(crate) fn truncates(&self, settings: &Settings, name: &Name) -> bool {
        settings.has_transactions || self.get(name).is_some_and(|drift| drift.truncates(settings.repair))
    }

    /// Notes that a snapshot, for which these drifts were [due](Self::due), has published the tables in `read`, and
    /// has truncated the dropped ones in `emptied`.
    pub(crate) async fn settle(
        &self,
        settings: &Settings,
        output: &Output,
        [read, emptied]: [&BTreeSet<Name>; 2],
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
                drift.has_left_rows = false;
                drift.has_removed_rows &= !self.truncates(settings, &drift.name);
            } else if due.is_some() {
                drift.is_dropped = true;
                drift.has_left_rows = false;
                if !emptied.contains(&drift.name) {
                    let (schema, table) = &drift.name;
                    output.warn(&format!("{schema}.{table} is no longer published, and copies keep its rows"));
                }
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
        drift.has_left_rows = drift.is_dropped;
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
            _ if self.is_dropped => self.has_left_rows && repair == Repair::Replace,
            Repair::Warn => self.is_unpublished,
            Repair::Snapshot => self.is_unpublished || self.has_changed_rows && self.has_key,
            Repair::Replace => true,
        }
    }

    fn warn(&self, repair: Repair, output: &Output) {
        if let Some(problem) = self.problem(repair) {
            output.warn(&problem);
        }
    }

    /// Says what copies lack, unless a snapshot is about to repair all of it.
    fn problem(&self, repair: Repair) -> Option<String> {
        let (schema, table) = &self.name;
        let mode = match repair {
            Repair::Replace if self.is_dropped => return None,
            _ if self.is_dropped => {
                let way_out = "exclude it, or set ddl.handling.mode=replace to truncate them";
                return Some(format!("{schema}.{table} is gone, and copies keep its rows: {way_out}"));
            }
            _ if self.is_unpublished && !self.has_removed_rows => {
                let effect = "so a snapshot stands for its earlier changes, and lacks the rows that were deleted: \
                              to capture all, run ALTER PUBLICATION in the transaction that creates a table";
                return Some(format!("{schema}.{table} had rows before it joined the publication, {effect}"));
            }
            Repair::Warn | Repair::Snapshot if self.needs_truncation() => "replace",
            Repair::Warn => "snapshot",
            Repair::Snapshot | Repair::Replace => return None,
        };
        let effect = if self.has_removed_rows { "removed" } else { "added or changed" };
        Some(format!(
            "copies of {schema}.{table} may differ, because the log lacks the rows that DDL has {effect}: \
             ddl.handling.mode={mode} publishes the table again"
        ))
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
            (Cause::Dropped, [false, false, true], true),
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

    #[test]
    fn a_drift_is_repaired_or_stops_the_source_unless_the_user_accepts_it() {
        use connector::json;
        let outcome = |more: connector::Value, drifts: &Drifts| {
            let settings = crate::change::tests::settings(more);
            match drifts.check(&settings) {
                Err(_) => "stop",
                Ok(()) if drifts.0[0].is_due(settings.repair) => "snapshot",
                Ok(()) => "go on",
            }
        };
        let replace = json!({"ddl.handling.mode": "replace", "skipped.operations": "none"});
        // The outcomes are those for changed rows, for the same without a key, for removed rows and for a dropped table.
        for (more, expected) in [
            (json!({}), ["snapshot", "stop", "stop", "stop"]),
            (json!({"snapshot.mode": "no_data"}), ["stop"; 4]),
            (json!({"gap.handling.mode": "warn"}), ["snapshot", "go on", "go on", "go on"]),
            (json!({"ddl.handling.mode": "warn"}), ["go on"; 4]),
            (json!({"topic.mode": "database"}), ["snapshot"; 4]),
            (replace, ["snapshot"; 4]),
        ] {
            let changed = Cause::Changed(None);
            let cases = [(changed, true), (changed, false), (Cause::Removed, true), (Cause::Dropped, true)];
            let found = cases.map(|(cause, has_key)| {
                let mut drifts = Drifts::default();
                drifts.add(&("s".into(), "t".into()), cause);
                drifts.0[0].has_key = has_key;
                outcome(more.clone(), &drifts)
            });
            assert_eq!(found, expected, "{more}");
        }
        let of_0_8 = r#"[{"name":["s","t"],"has_changed_rows":false,"parts":[],"has_removed_rows":true,
            "has_key":true,"is_dropped":true}]"#;
        let of_0_9 = of_0_8.replace("true}", r#"true,"has_left_rows":true}"#);
        for (golden, expected) in [(of_0_8, ["go on"; 2]), (&of_0_9, ["stop", "snapshot"])] {
            let drifts: Drifts = serde_json::from_str(golden).unwrap();
            assert_eq!(json!(drifts), golden.parse::<connector::Value>().unwrap());
            assert_eq!([json!({}), json!({"topic.mode": "database"})].map(|more| outcome(more, &drifts)), expected);
        }
    }
}
