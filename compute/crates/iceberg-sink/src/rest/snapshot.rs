//! Writes the manifests and the manifest list of a snapshot that appends files.

use std::collections::{BTreeMap, BTreeSet};

use connector::{Error, Value, json};
use tracing::warn;
use uuid::Uuid;

use super::history;
use super::metadata::{Metadata, Snapshot};
use crate::manifest::{Append, Listed, Manifest};
use crate::merge::{Candidate, Merging};
use crate::partition::Spec;
use crate::storage::Storage;
use crate::table::DataFile;

/// A snapshot whose files are stored, but which is not committed.
pub(super) struct Prepared {
    pub append: Append,
    /// The snapshot in a request, without its time.
    pub json: Value,
    /// The locations of the manifests and the list that were written for it.
    pub written: Vec<String>,
}

/// What a snapshot is made of.
pub(super) struct Parts<'a> {
    pub table: &'a Metadata,
    pub storage: &'a Storage,
    pub files: &'a [DataFile],
    pub sink: &'a str,
    pub positions: &'a str,
    /// The manifests that a merge has failed on. They stay as they are.
    pub unmergeable: &'a mut BTreeSet<String>,
}

impl Parts<'_> {
    pub(super) async fn write(mut self) -> Result<Prepared, Error> {
        let (table, unique) = (self.table, Uuid::new_v4());
        let (parent, (high, low)) = (table.snapshot()?, unique.as_u64_pair());
        let append = Append {
            format_version: table.format_version,
            id: ((high ^ low) >> 1).cast_signed(),
            parent: parent.map(|parent| parent.snapshot_id),
            sequence_number: table.last_sequence_number + 1,
            first_row_id: table.next_row_id.unwrap_or(0),
            schema: table.schema().clone(),
            spec_id: table.default_spec_id,
            spec: Spec::new(&table.partitioning()?, &table.columns()?).map_err(Error::Unavailable)?,
        };
        let unreadable = |why| Error::Unavailable(format!("cannot read the manifest list of the table: {why}"));
        let mut former = match parent {
            Some(parent) => {
                let list =
                    self.storage.read(&parent.manifest_list).await?.ok_or_else(|| unreadable("it is missing"))?;
                Listed::all(&list).map_err(unreadable)?
            }
            None => Vec::new(),
        };
        let (mut manifests, mut new) = (Vec::new(), Vec::new());
        let merged = self.merge(&append, &mut former).await?;
        for (index, manifest) in [append.manifest_of(self.files)].into_iter().chain(merged).enumerate() {
            let location = table.location_of("metadata", &format!("{unique}-m{index}.avro"));
            if let Some((file, listed)) = manifest.finish(&location) {
                manifests.push(listed);
                new.push((location, file));
            }
        }
        manifests.append(&mut former);
        let (list, row_ids) = append.list(manifests, self.positions).map_err(unreadable)?;
        let location = table.location_of("metadata", &format!("snap-{}-{unique}.avro", append.id));
        let mut json = json!({
            "snapshot-id": append.id,
            "sequence-number": append.sequence_number,
            "manifest-list": location,
            "schema-id": table.current_schema_id,
            "summary": self.summary(parent),
        });
        if let Some(parent) = append.parent {
            json["parent-snapshot-id"] = parent.into();
        }
        if append.has_row_ids() {
            (json["first-row-id"], json["added-rows"]) = (append.first_row_id.into(), row_ids.into());
        }
        new.push((location, list));
        let mut written = Vec::new();
        for (location, file) in new {
            self.storage.write(&location, file).await?;
            written.push(location);
        }
        Ok(Prepared { append, json, written })
    }

    /// Takes the manifests that are due out of a list, and returns one with their entries.
    async fn merge<'a>(&mut self, append: &'a Append, list: &mut Vec<Listed>) -> Result<Option<Manifest<'a>>, Error> {
        self.unmergeable.retain(|location| list.iter().any(|one| one.location() == location));
        let candidate = |(index, one): (usize, &Listed)| {
            let is_readable = !self.unmergeable.contains(one.location()) && self.storage.path(one.location()).is_ok();
            let fits = one.has_data() && one.spec_id() == Some(append.spec_id);
            (is_readable && fits).then(|| Candidate { index, files: one.files(), bytes: one.bytes() })
        };
        let candidates = list.iter().enumerate().filter_map(candidate).collect();
        let chosen = Merging::new(&self.table.properties).choose(candidates);
        let chosen: BTreeSet<_> = chosen.iter().map(|one| one.index).collect();
        if chosen.is_empty() {
            return Ok(None);
        }
        let mut merged = append.merged();
        for listed in chosen.iter().map(|index| &list[*index]) {
            let file = self.storage.read(listed.location()).await?;
            if let Err(reason) = file.ok_or("it is missing").and_then(|file| merged.merge(listed, &file)) {
                warn!(manifest = listed.location(), reason, "cannot merge a manifest, which stays as it is");
                self.unmergeable.insert(listed.location().into());
                return Ok(None);
            }
        }
        for index in chosen.into_iter().rev() {
            list.remove(index);
        }
        Ok(Some(merged))
    }

    /// Engines estimate the size of a table by the totals. One that the parent lacks stays unknown.
    fn summary(&self, parent: Option<&Snapshot>) -> BTreeMap<String, String> {
        let own = [("operation", "append"), (history::SINK, self.sink)];
        let mut summary = BTreeMap::from(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let sum = |count: fn(&DataFile) -> usize| self.files.iter().map(count).sum::<usize>();
        let added =
            [("data-files", sum(|_| 1)), ("records", sum(|one| one.rows)), ("files-size", sum(|one| one.bytes))];
        summary.extend(added.map(|(name, count)| (format!("added-{name}"), count.to_string())));
        for (name, count) in
            added.into_iter().chain([("delete-files", 0), ("position-deletes", 0), ("equality-deletes", 0)])
        {
            let name = format!("total-{name}");
            let before = parent.map_or(Some(0), |parent| parent.summary.get(&name)?.parse::<usize>().ok());
            summary.extend(before.map(|before| (name, before.saturating_add(count).to_string())));
        }
        summary
    }
}
