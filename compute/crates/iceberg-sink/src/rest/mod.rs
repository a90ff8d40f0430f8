//! A table in a REST catalog.
//!
//! The positions are a property of the table, because maintenance removes snapshots with their summaries. A commit cannot
//! require a property's value. So the property changes only together with a new snapshot, and the commit requires its parent.
//! `history` checks that a rollback has not removed that snapshot, if necessary among the `expired` ones.
//!
//! Some catalogs confirm two commits on one parent, and keep only one. So each load checks for the last confirmed commit.

mod client;
mod expired;
mod history;
mod location;
mod metadata;
mod snapshot;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::UNIX_EPOCH;

use connector::{Error, Positions, Value, async_trait, json};
use reqwest::StatusCode;
use tracing::warn;
use web_connectors::transport::{MAX_REPLY_BYTES, Reply};

pub(crate) use self::client::{Client, KEYS};
use self::expired::Expired;
use self::history::{Latest, Verdict};
use self::metadata::{Loaded, Metadata};
use self::snapshot::{Parts, Prepared};
use crate::metrics::Modes;
use crate::partition::Partitioning;
use crate::s3::Vended;
use crate::schema::Schema;
use crate::storage::Storage;
use crate::table::{Catalog, DataFile, Table, Unverified};
use crate::{codec, manifest};

/// What joins the levels of a namespace in a URL.
const LEVEL_SEPARATOR: &str = "\x1f";

pub(crate) struct RestCatalog {
    client: Rc<Client>,
    namespace: String,
    name: String,
    /// The location of a new table, unless the catalog chooses it.
    location: Option<String>,
    sink: String,
    /// The names of the properties with the positions, and with the commit that has stored them.
    positions_property: String,
    commit_property: String,
    loaded: Metadata,
    /// The settings for the files that came with it.
    vended: Vended,
    /// The catalog has refused to send only the current snapshots. It is asked again when the table has fewer statistics.
    needs_all_snapshots: Cell<bool>,
    expired: Expired,
    /// The snapshot of a commit that has not succeeded, and what it was made of.
    prepared: Option<(Value, Prepared)>,
    unmergeable: BTreeSet<String>,
    /// The table's last sequence number when a rollback was logged.
    reported: Option<i64>,
    confirmed: Option<Confirmed>,
}

/// The last commit that the catalog has confirmed to this instance.
struct Confirmed {
    table_uuid: String,
    sequence_number: i64,
    positions: String,
}

impl RestCatalog {
    pub(crate) fn new(client: Rc<Client>, table: &str, location: Option<String>, sink: &str) -> Self {
        let (namespace, name) = table.rsplit_once('.').unwrap_or(("", table));
        RestCatalog {
            client,
            namespace: namespace.replace('.', LEVEL_SEPARATOR),
            name: name.into(),
            location,
            sink: sink.into(),
            positions_property: format!("hulse.positions.{sink}"),
            commit_property: format!("hulse.commit.{sink}"),
            loaded: Metadata::default(),
            vended: Vended::new(),
            needs_all_snapshots: Cell::new(false),
            expired: Expired::default(),
            prepared: None,
            unmergeable: BTreeSet::new(),
            reported: None,
            confirmed: None,
        }
    }

    fn path(&self) -> [&str; 4] {
        ["namespaces", &self.namespace, "tables", &self.name]
    }

    async fn update(&self, mut requirements: Vec<Value>, updates: Value) -> Result<Reply, Error> {
        requirements.push(json!({"type": "assert-table-uuid", "uuid": self.loaded.table_uuid}));
        self.client.update(&self.path(), &json!({"requirements": requirements, "updates": updates})).await
    }

    fn accept(&mut self, storage: &Storage, reply: &Reply) -> Result<(), Error> {
        let loaded: Loaded = reply.json()?;
        let table = &loaded.metadata;
        if !matches!(table.format_version, 2 | 3) {
            let version = table.format_version;
            return Err(Error::Unavailable(format!(
                "the table has format version {version}, and the sink writes 2 and 3"
            )));
        }
        if table.properties.contains_key("encryption.key-id") {
            return Err(Error::Unavailable("the table is encrypted, and the sink writes only plain files".into()));
        }
        storage.path(&table.location_of("data", ""))?;
        self.vended = self.client.with_defaults(loaded.vended());
        storage.accept(&self.vended)?;
        if table.statistics_count() < self.loaded.statistics_count() {
            self.needs_all_snapshots.set(false);
        }
        self.loaded = loaded.metadata;
        Ok(())
    }

    fn latest(&self) -> Result<Option<Latest>, Error> {
        self.loaded.properties.get(&self.commit_property).map(|text| Latest::parse(text)).transpose()
    }

    fn verdict(&self) -> Result<Verdict<'_>, Error> {
        if !self.loaded.properties.contains_key(&self.positions_property) {
            return Ok(Verdict::Kept);
        }
        history::judge(&self.loaded, &self.sink, self.latest()?)
    }

    /// Returns the positions, without the messages whose rows a rollback has removed.
    async fn positions(&mut self, storage: &Storage) -> Result<Option<String>, Error> {
        let Some(newest) = self.loaded.properties.get(&self.positions_property) else { return Ok(None) };
        let doubt = || Error::Unavailable(self.doubt("the table was rolled back or replaced"));
        let list = match self.verdict()? {
            Verdict::Kept | Verdict::Assumed => return Ok(Some(newest.clone())),
            Verdict::Doubt => return Err(doubt()),
            Verdict::RolledBack(None) => None,
            Verdict::RolledBack(Some(own)) => Some(storage.read(&own.manifest_list).await?.ok_or_else(doubt)?),
        };
        let kept = list.as_deref().map(|list| manifest::positions_in(list).ok_or_else(doubt)).transpose()?;
        let positions = Positions::rolled_back(newest, kept).map_err(Error::Unavailable)?;
        let at = self.loaded.last_sequence_number;
        if self.reported.replace(at) != Some(at) {
            warn!(table = self.name, "the table was rolled back; replay the topics to write the removed rows again");
        }
        Ok(Some(positions))
    }

    /// Returns the positions that a rollback may have made wrong without a trace.
    fn unverified(&self) -> Result<Option<String>, Error> {
        let Some(positions) = self.loaded.properties.get(&self.positions_property) else { return Ok(None) };
        Ok(match self.verdict()? {
            Verdict::Assumed => Some(positions.clone()),
            _ => self.latest()?.and_then(|latest| latest.unverified),
        })
    }

    fn doubt(&self, cause: &str) -> String {
        let Self { positions_property, commit_property, .. } = self;
        let mut reason = format!(
            "{cause}, and its history does not tell which messages it still has: remove its property \
            `{positions_property}` to write all that you replay"
        );
        // The positions then belong to the current snapshot, so that a later rollback is found.
        if let Ok(Some(current)) = self.loaded.snapshot() {
            let latest = Latest::text(current.snapshot_id, current.sequence_number, 0, None);
            reason += &format!(", or if it lacks none, set `{commit_property}` to `{latest}`");
        }
        reason
    }

    /// Asks for the table with at least its current snapshots.
    async fn get_current(&self) -> Result<Reply, Error> {
        if !self.needs_all_snapshots.get() {
            let reply = self.client.get(&self.path(), "snapshots=refs").await?;
            // Iceberg's own catalog refuses to leave out a snapshot that has statistics, which Trino writes by default.
            if reply.status != StatusCode::BAD_REQUEST {
                return Ok(reply);
            }
        }
        let reply = self.client.get(&self.path(), "snapshots=all").await?;
        // An answer that cannot be used would never show that the statistics are gone.
        self.needs_all_snapshots.set(reply.status.is_success() && !reply.is_cut);
        Ok(reply)
    }

    /// Loads the table with its current snapshots. Returns false if it does not exist.
    async fn load_current(&mut self, storage: &Storage) -> Result<bool, Error> {
        let reply = self.get_current().await?;
        if reply.status == StatusCode::NOT_FOUND {
            return Ok(false);
        }
        let reply = reply.successful()?;
        if reply.is_cut {
            let limit = MAX_REPLY_BYTES >> 20;
            return Err(Error::Unavailable(format!("the table's metadata is above {limit} MiB: expire its snapshots")));
        }
        self.accept(storage, &reply)?;
        self.check_confirmed().map(|()| true)
    }

    /// A rollback leaves the positions and the last sequence number alone, so only a lost commit takes them back.
    fn check_confirmed(&self) -> Result<(), Error> {
        let table = &self.loaded;
        let Some(confirmed) = self.confirmed.as_ref().filter(|one| one.table_uuid == table.table_uuid) else {
            return Ok(());
        };
        let current = table.properties.get(&self.positions_property).map(String::as_str);
        // The owner may remove the positions, and they then begin anew with a later commit.
        let is_reset = match current {
            None => table.last_sequence_number >= confirmed.sequence_number && self.latest()?.is_some(),
            Some(_) => self.latest()?.is_some_and(|latest| latest.first_sequence_number > confirmed.sequence_number),
        };
        match Positions::fallen_back(&confirmed.positions, current).map_err(Error::Unavailable)? {
            Some(topic) if !is_reset => Err(Error::Unavailable(format!(
                "the catalog has confirmed a commit with messages of {topic} and then lost it, so its commits are not \
                 atomic: give the table only one writer, with a parallelism of 1, or use another catalog; then move the \
                 subscription back and restart the sink, which writes the missing messages"
            ))),
            _ => Ok(()),
        }
    }

    /// Loads as much of the history as it takes to find the sink's latest commit.
    async fn load_history(&mut self, storage: &Storage) -> Result<(), Error> {
        if matches!(self.verdict()?, Verdict::Kept) {
            self.expired = Expired::default();
            return Ok(());
        }
        let reply = self.client.get(&self.path(), "snapshots=all").await?.successful()?;
        // A history that is too long to read is judged like one that has expired.
        if !reply.is_cut {
            self.accept(storage, &reply)?;
        }
        if matches!(self.verdict()?, Verdict::Assumed | Verdict::Doubt) {
            let latest = self.latest()?;
            self.expired.restore(&mut self.loaded, latest, storage).await;
        }
        Ok(())
    }
}

#[async_trait(?Send)]
impl Catalog for RestCatalog {
    async fn load(&mut self, storage: &Storage) -> Result<Option<Table>, Error> {
        let mut exists = self.load_current(storage).await?;
        if exists && self.loaded.properties.contains_key(location::UNCHECKED) {
            self.check_location(storage).await?;
            exists = self.load_current(storage).await?;
        }
        if !exists {
            return Ok(None);
        }
        self.load_history(storage).await?;
        let cause = "a message has come again, but the table may have been rolled back since it was written";
        let unverified = self.unverified()?.map(|positions| Unverified { positions, reason: self.doubt(cause) });
        let (positions, table) = (self.positions(storage).await?, &self.loaded);
        Ok(Some(Table {
            uuid: table.table_uuid.clone(),
            schema: Schema { fields: table.columns()?, last_column_id: table.last_column_id },
            partitioning: table.partitioning()?,
            metrics: Modes::new(&table.properties),
            compression: codec::of(&table.properties),
            positions,
            unverified,
        }))
    }

    async fn renew_credentials(&self, storage: &Storage) -> Result<(), Error> {
        if !storage.is_vended() {
            return storage.accept(&self.vended);
        }
        let reply = self.get_current().await?.successful()?;
        storage.accept(&self.client.with_defaults(reply.json::<Loaded>()?.vended()))
    }

    async fn create(
        &mut self,
        storage: &Storage,
        schema: Schema,
        partitioning: Option<Partitioning>,
    ) -> Result<(), Error> {
        // The namespace may exist, or only others may create one. The next request tells whether that matters.
        let levels: Vec<_> = self.namespace.split(LEVEL_SEPARATOR).collect();
        self.client.post(&["namespaces"], &json!({"namespace": levels, "properties": {}})).await?;
        let mut table = json!({
            "name": self.name,
            "schema": {"type": "struct", "schema-id": 0, "fields": schema.fields},
            "partition-spec": {"spec-id": 0, "fields": partitioning.as_slice()},
            "stage-create": false,
            // Otherwise every commit leaves a copy of the metadata behind.
            "properties": {"format-version": "2", "write.metadata.delete-after-commit.enabled": "true"},
        });
        self.choose_location(storage, &mut table).await?;
        was_first(self.client.post(&self.path()[..3], &table).await?).map(drop)
    }

    async fn set_schema(&mut self, _: &Storage, schema: Schema) -> Result<(), Error> {
        let (table, mut new) = (&self.loaded, self.loaded.schema().clone());
        let last_id = table.schemas.iter().filter_map(|schema| schema["schema-id"].as_i64()).max().unwrap_or(0);
        (new["schema-id"], new["fields"]) = (json!(last_id + 1), json!(schema.fields));
        let requirements = vec![
            json!({"type": "assert-current-schema-id", "current-schema-id": table.current_schema_id}),
            json!({"type": "assert-last-assigned-field-id", "last-assigned-field-id": table.last_column_id}),
        ];
        let updates = json!([
            {"action": "add-schema", "schema": new, "last-column-id": schema.last_column_id},
            {"action": "set-current-schema", "schema-id": -1},
        ]);
        was_first(self.update(requirements, updates).await?).map(drop)
    }

    async fn verify(&mut self, storage: &Storage) -> Result<(), Error> {
        self.load_current(storage).await.map(drop)
    }

    fn location_of(&self, name: &str) -> String {
        self.loaded.location_of("data", name)
    }

    async fn append(&mut self, storage: &Storage, files: &[DataFile], positions: String) -> Result<bool, Error> {
        let table = &self.loaded;
        let names: Vec<_> = files.iter().map(|file| &file.name).collect();
        let parent = table.snapshot()?.map(|parent| parent.snapshot_id);
        let versions = json!([table.format_version, table.current_schema_id, table.last_sequence_number]);
        let basis = json!([table.table_uuid, versions, parent, names, positions]);
        // A commit that is refused again and again writes its manifests once.
        let prepared = match self.prepared.take().filter(|(former, _)| *former == basis) {
            Some((_, prepared)) if storage.missing(prepared.written.iter()).await?.is_none() => prepared,
            _ => {
                let (sink, unmergeable) = (&self.sink, &mut self.unmergeable);
                Parts { table, storage, files, sink, positions: &positions, unmergeable }.write().await?
            }
        };
        let (id, sequence_number) = (prepared.append.id, prepared.append.sequence_number);
        let mut snapshot = prepared.json.clone();
        self.prepared = Some((basis, prepared));
        let now_ms = crate::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        snapshot["timestamp-ms"] = now_ms.max(table.last_updated_ms).into();
        let first = match table.properties.contains_key(&self.positions_property) {
            true => self.latest()?.map_or(0, |latest| latest.first_sequence_number),
            false => sequence_number,
        };
        let latest = Latest::text(id, sequence_number, first, self.unverified()?);
        let properties = json!({&self.positions_property: &positions, &self.commit_property: latest});
        // The branch keeps its rules of retention.
        let mut branch = table.refs.get("main").cloned().unwrap_or_default();
        let new = [
            ("action", json!("set-snapshot-ref")),
            ("ref-name", json!("main")),
            ("type", json!("branch")),
            ("snapshot-id", json!(id)),
        ];
        branch.extend(new.map(|(name, value)| (name.to_owned(), value)));
        let updates = json!([
            {"action": "add-snapshot", "snapshot": snapshot},
            branch,
            {"action": "set-properties", "updates": properties},
        ]);
        let has_parent = json!({"type": "assert-ref-snapshot-id", "ref": "main", "snapshot-id": parent});
        let is_confirmed = was_first(self.update(vec![has_parent], updates).await?)?;
        if is_confirmed {
            self.confirmed = Some(Confirmed { table_uuid: self.loaded.table_uuid.clone(), sequence_number, positions });
        }
        Ok(is_confirmed)
    }
}

fn was_first(reply: Reply) -> Result<bool, Error> {
    if reply.status == StatusCode::CONFLICT { Ok(false) } else { reply.successful().map(|_| true) }
}
