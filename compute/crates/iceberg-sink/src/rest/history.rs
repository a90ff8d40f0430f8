//! Decides whether the table's current history has the sink's latest commit. No I/O.
//!
//! A rollback leaves the table's properties alone, and with them the positions. So a second property names the snapshot
//! that they belong to. The summary of each snapshot names its sink, and its manifest list has the positions of its time.

use std::collections::BTreeMap;

use connector::Error;
use serde::{Deserialize, Serialize};

use super::metadata::{Metadata, Snapshot};

/// The entry of a snapshot's summary that names its sink.
pub(super) const SINK: &str = "hulse.sink";
const VERSION: u32 = 1;

/// The property that names the sink's latest commit.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Latest {
    version: u32,
    snapshot_id: i64,
    pub sequence_number: i64,
    /// The sequence number of the sink's first commit, or 0 if that is unknown.
    pub first_sequence_number: i64,
    /// The newest positions on which the sink has built although they were only [`Verdict::Assumed`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unverified: Option<String>,
}

pub(super) enum Verdict<'a> {
    Kept,
    /// The snapshots that would tell have expired, and nothing points to a rollback. That is enough to write new
    /// messages, but not to skip a replay.
    Assumed,
    /// With the sink's newest snapshot that is left, if any is.
    RolledBack(Option<&'a Snapshot>),
    /// The latest commit is gone, and nothing tells which earlier ones are left.
    Doubt,
}

impl Latest {
    pub(super) fn parse(text: &str) -> Result<Self, Error> {
        serde_json::from_str(text).ok().filter(|latest: &Latest| latest.version == VERSION).ok_or_else(|| {
            Error::Unavailable("the stored commit is invalid, or a newer version of Hulse has written it".into())
        })
    }

    pub(super) fn text(
        snapshot_id: i64,
        sequence_number: i64,
        first_sequence_number: i64,
        unverified: Option<String>,
    ) -> String {
        let latest = Latest { version: VERSION, snapshot_id, sequence_number, first_sequence_number, unverified };
        serde_json::to_string(&latest).expect("it has no map")
    }
}

/// Judges a table that has positions. It lacks `latest` if Hulse 0.5.0 has stored them.
pub(super) fn judge<'a>(table: &'a Metadata, sink: &str, latest: Option<Latest>) -> Result<Verdict<'a>, Error> {
    let Some(current) = table.snapshot()? else { return Ok(Verdict::RolledBack(None)) };
    let by_id: BTreeMap<_, _> = table.snapshots.iter().map(|snapshot| (snapshot.snapshot_id, snapshot)).collect();
    let parent = |child: &&'a Snapshot| {
        by_id.get(&child.parent_snapshot_id?).copied().filter(|parent| parent.sequence_number < child.sequence_number)
    };
    let history: Vec<&Snapshot> = std::iter::successors(Some(current), parent).collect();
    let oldest = history[history.len() - 1];
    let has = |id: i64| history.iter().any(|one| one.snapshot_id == id) || oldest.parent_snapshot_id == Some(id);

    let Some(latest) = latest else {
        let newest = table.snapshots.iter().filter(|one| is_unmarked(one)).max_by_key(|one| one.sequence_number);
        // Each snapshot takes the next sequence number, so a history without a gap has lost none.
        let is_whole = table.last_sequence_number - oldest.sequence_number < history.len() as i64;
        return Ok(match newest {
            Some(newest) if newest.sequence_number > oldest.sequence_number && !has(newest.snapshot_id) => {
                Verdict::Doubt
            }
            Some(newest) if is_whole && has(newest.snapshot_id) => Verdict::Kept,
            _ => Verdict::Assumed,
        });
    };
    if has(latest.snapshot_id) {
        return Ok(Verdict::Kept);
    }
    if let Some(own) = history.iter().find(|one| one.summary.get(SINK).is_some_and(|name| name == sink)) {
        return Ok(Verdict::RolledBack(Some(own)));
    }
    // A missing parent proves nothing, because pyiceberg removes the id of one that it expires.
    let is_passed = oldest.sequence_number < latest.sequence_number;
    let is_sibling = oldest.sequence_number - 1 == latest.sequence_number && oldest.parent_snapshot_id.is_some();
    // Expiry takes older snapshots first, unless a tag or another branch keeps them.
    let is_held = table.refs.iter().filter(|(name, _)| *name != "main").any(|(_, other)| {
        other.get("type").is_some_and(|kind| kind == "branch")
            || other.get("snapshot-id").is_some_and(|id| *id == latest.snapshot_id)
    });
    let has_outlived = by_id.contains_key(&latest.snapshot_id) && !is_held;
    Ok(match is_passed || is_sibling || has_outlived {
        false => Verdict::Assumed,
        true if oldest.sequence_number < latest.first_sequence_number => Verdict::RolledBack(None),
        true => Verdict::Doubt,
    })
}

/// Returns whether Hulse 0.5.0 has written a snapshot. Other writers have an attempt in the name of the manifest list.
pub(super) fn is_unmarked(snapshot: &Snapshot) -> bool {
    let name = snapshot.manifest_list.rsplit('/').next().unwrap_or_default();
    let rest =
        name.strip_prefix(&format!("snap-{}-", snapshot.snapshot_id)).and_then(|rest| rest.strip_suffix(".avro"));
    !snapshot.summary.contains_key(SINK) && rest.is_some_and(|rest| uuid::Uuid::try_parse(rest).is_ok())
}

#[cfg(test)]
mod tests {
    use connector::json;

    use super::*;

    /// Each snapshot has its writer, a number that is its id and its sequence number, and perhaps a parent. The last is
    /// the current one. The sink's first commit was 2, and its latest 4. Hulse 0.5.0 has recorded neither.
    fn check(snapshots: &str, expected: &str) {
        let snapshot = |text: &str| {
            let numbers = Vec::from_iter(text.split(' ').filter_map(|word| word.parse::<i64>().ok()));
            let (id, parent) = (numbers[0], numbers.get(1).copied());
            let attempt = if text.starts_with("owner") { "1-" } else { "" };
            json!({
                "snapshot-id": id, "sequence-number": id, "parent-snapshot-id": parent,
                "manifest-list": format!("/snap-{id}-{attempt}{}.avro", uuid::Uuid::nil()),
                "summary": if text.starts_with("sink") { json!({SINK: "me"}) } else { json!({}) },
            })
        };
        let all: Vec<_> = snapshots.split(", ").map(snapshot).collect();
        let current = &all[all.len() - 1]["snapshot-id"];
        let last = all.iter().filter_map(|one| one["sequence-number"].as_i64()).fold(4, i64::max);
        let mut table = json!({"current-snapshot-id": current, "snapshots": all, "last-sequence-number": last});
        table["refs"] = json!({"main": {"type": "branch", "snapshot-id": current}});
        if let Some(index) = snapshots.split(", ").position(|one| one.ends_with("with a tag")) {
            table["refs"]["tag"] = json!({"type": "tag", "snapshot-id": all[index]["snapshot-id"]});
        }
        let table: Metadata = serde_json::from_value(table).unwrap();
        let golden = r#"{"version":1,"snapshotId":4,"sequenceNumber":4,"firstSequenceNumber":2}"#;
        assert_eq!(Latest::text(4, 4, 2, None), golden);
        let latest = (!snapshots.contains("Hulse 0.5.0")).then(|| Latest::parse(golden).unwrap());
        let found = match judge(&table, "me", latest).unwrap() {
            Verdict::Kept => "kept".into(),
            Verdict::Assumed => "assumed".into(),
            Verdict::RolledBack(to) => format!("back to {}", to.map_or(0, |to| to.snapshot_id)),
            Verdict::Doubt => "doubt".to_owned(),
        };
        assert_eq!(found, expected, "{snapshots}");
    }

    #[test]
    fn positions_count_unless_the_history_speaks_against_them() {
        check("sink writes 4 on 3, owner writes 5 on 4, owner writes 6 on 5", "kept");
        check("owner writes 5 on 4", "kept");
        check("owner writes 6 on 5", "assumed");
        check("owner writes 5", "assumed");
        check("sink writes 4 on 3, sink writes 3 on 2", "back to 3");
        check("sink writes 2 on 1, owner writes 3 on 2, sink writes 4 on 3, owner writes 5 on 3", "back to 2");
        check("sink writes 2 on 1, sink writes 4 on 2, owner writes 1", "back to 0");
        check("owner writes 3 on 2", "doubt");
        check("owner writes 5 on 3", "doubt");
        // The table was replaced.
        check("sink writes 4 on 3, owner writes 7", "doubt");
        check("sink writes 2 on 1 with a tag, sink writes 4 on 3, owner writes 7", "doubt");
        check("sink writes 4 on 3 with a tag, owner writes 7", "assumed");
        check("Hulse 0.5.0 writes 3, Hulse 0.5.0 writes 4 on 3", "kept");
        check("Hulse 0.5.0 writes 3, Hulse 0.5.0 writes 4 on 3, owner writes 5 on 4", "kept");
        // Snapshot 4 has expired.
        check("Hulse 0.5.0 writes 3", "assumed");
        check("Hulse 0.5.0 writes 3, owner writes 5 on 3", "assumed");
        // That release has written on after a rollback.
        check("Hulse 0.5.0 writes 2, Hulse 0.5.0 writes 3 on 2, Hulse 0.5.0 writes 4 on 2", "assumed");
        check("Hulse 0.5.0 writes 4 on 3, Hulse 0.5.0 writes 3", "doubt");
    }

    #[test]
    fn the_stored_form() {
        assert_eq!([SINK, crate::rest::location::UNCHECKED], ["hulse.sink", "hulse.location-unchecked"]);
        let golden = r#"{"version":1,"snapshotId":4,"sequenceNumber":4,"firstSequenceNumber":2,"unverified":"{}"}"#;
        assert_eq!(Latest::text(4, 4, 2, Some("{}".into())), golden);
        assert_eq!(Latest::parse(golden).unwrap().unverified.as_deref(), Some("{}"));
        assert!(Latest::parse(&golden.replacen('1', "2", 1)).is_err());
    }
}
