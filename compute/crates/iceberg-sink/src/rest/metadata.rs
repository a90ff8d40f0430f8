//! What a catalog tells of a table.

use std::collections::BTreeMap;

use connector::{Error, Value};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::partition::Partitioning;
use crate::s3::{ENCRYPTION_PREFIX, Vended};
use crate::schema::Field;

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Loaded {
    pub metadata: Metadata,
    #[serde(default)]
    config: Value,
    #[serde(default)]
    storage_credentials: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Metadata {
    pub format_version: u32,
    pub table_uuid: String,
    pub location: String,
    pub last_sequence_number: i64,
    pub last_updated_ms: u64,
    pub last_column_id: i32,
    pub current_schema_id: i64,
    pub schemas: Vec<Value>,
    pub default_spec_id: i64,
    partition_specs: Vec<Value>,
    pub properties: BTreeMap<String, String>,
    current_snapshot_id: Option<i64>,
    pub snapshots: Vec<Snapshot>,
    pub refs: BTreeMap<String, serde_json::Map<String, Value>>,
    pub next_row_id: Option<i64>,
    /// The former metadata files, from the oldest to the newest.
    pub metadata_log: Vec<LogEntry>,
    statistics: Option<Vec<IgnoredAny>>,
    partition_statistics: Option<Vec<IgnoredAny>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct LogEntry {
    pub metadata_file: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Snapshot {
    pub snapshot_id: i64,
    pub parent_snapshot_id: Option<i64>,
    pub sequence_number: i64,
    pub manifest_list: String,
    pub summary: BTreeMap<String, String>,
}

impl Loaded {
    /// Returns the settings for the table's files. Those with the longest prefix of their location count.
    pub(super) fn vended(&self) -> Vended {
        let files = self.metadata.location_of("data", "");
        let length = |one: &Value| one["prefix"].as_str().filter(|prefix| files.starts_with(prefix)).map(str::len);
        let offered = self.storage_credentials.as_array().into_iter().flatten();
        let best = offered.filter(|one| length(one).is_some()).max_by_key(|one| length(one));
        let all = [Some(&self.config), best.map(|one| &one["config"])];
        let all = all.into_iter().flatten().filter_map(Value::as_object).flatten();
        let all = all.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
        let own = self.metadata.properties.iter().filter(|(name, _)| name.starts_with(ENCRYPTION_PREFIX));
        own.map(|(name, value)| (name.clone(), value.clone())).chain(all).collect()
    }
}

impl Metadata {
    pub(super) fn schema(&self) -> &Value {
        self.schemas.iter().find(|schema| schema["schema-id"] == self.current_schema_id).unwrap_or(&Value::Null)
    }

    pub(super) fn columns(&self) -> Result<Vec<Field>, Error> {
        Vec::deserialize(&self.schema()["fields"])
            .map_err(|error| Error::unavailable("cannot use the table's schema", &error))
    }

    pub(super) fn partitioning(&self) -> Result<Vec<Partitioning>, Error> {
        let spec = self.partition_specs.iter().find(|spec| spec["spec-id"] == self.default_spec_id);
        Vec::deserialize(&spec.unwrap_or(&Value::Null)["fields"])
            .map_err(|error| Error::unavailable("cannot use the table's partition spec", &error))
    }

    pub(super) fn snapshot(&self) -> Result<Option<&Snapshot>, Error> {
        let Some(id) = self.current_snapshot_id.filter(|id| *id != -1) else { return Ok(None) };
        let found = self.snapshots.iter().find(|snapshot| snapshot.snapshot_id == id);
        found.map(Some).ok_or_else(|| Error::Unavailable("the catalog has not sent the current snapshot".into()))
    }

    pub(super) fn statistics_count(&self) -> usize {
        [&self.statistics, &self.partition_statistics].into_iter().flatten().map(Vec::len).sum()
    }

    /// `kind` is `data` or `metadata`.
    pub(super) fn location_of(&self, kind: &str, name: &str) -> String {
        match self.properties.get(&format!("write.{kind}.path")) {
            Some(path) => format!("{}/{name}", path.trim_end_matches('/')),
            None => format!("{}/{kind}/{name}", self.location.trim_end_matches('/')),
        }
    }
}
