//! A table without a catalog: Parquet files, and a log of commits in the directory `_hulse`.
//!
//! A commit creates the file with the next number, which only one writer can. Data files wait beside the log, where
//! readers do not look, and are then moved to their places.
//!
//! **Invariant:** the files of a commit are moved before the next commit is made, and before its positions are used.

use std::collections::BTreeMap;

use connector::{Error, async_trait};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::codec;
use crate::metrics::Modes;
use crate::partition::Partitioning;
use crate::schema::Schema;
use crate::storage::Storage;
use crate::table::{Catalog, DataFile, Table};

const VERSION: u32 = 1;

pub(crate) struct PlainFiles {
    root: String,
    sink: String,
    /// The number of the latest commit whose files are in their places. They count from 1.
    number: u64,
    latest: Commit,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Commit {
    version: u32,
    uuid: String,
    schema: Schema,
    partitioning: Option<Partitioning>,
    /// The committed positions of each sink, keyed by its name.
    positions: BTreeMap<String, String>,
    /// The files that this commit adds.
    files: Vec<String>,
}

impl PlainFiles {
    pub(crate) fn new(root: String, sink: String) -> Self {
        PlainFiles { root, sink, number: 0, latest: Commit::default() }
    }

    fn log(&self, number: u64) -> String {
        format!("{}/_hulse/{number:012}.json", self.root)
    }

    async fn commit(&mut self, storage: &Storage, commit: Commit) -> Result<bool, Error> {
        let bytes = serde_json::to_vec(&commit).expect("its maps have text as keys");
        let is_first = storage.create(&self.log(self.number + 1), bytes).await?;
        if is_first {
            self.complete(storage, self.number + 1, commit).await?;
        }
        Ok(is_first)
    }

    async fn complete(&mut self, storage: &Storage, number: u64, commit: Commit) -> Result<(), Error> {
        for name in &commit.files {
            storage.rename(&self.location_of(name), &format!("{}/{name}", self.root)).await?;
        }
        (self.number, self.latest) = (number, commit);
        Ok(())
    }
}

#[async_trait(?Send)]
impl Catalog for PlainFiles {
    async fn load(&mut self, storage: &Storage) -> Result<Option<Table>, Error> {
        // The directory may have been deleted, and a log with a gap could not be found again.
        let mut found = storage.read(&self.log(self.number)).await?;
        let (mut number, mut step) = (if found.is_some() { self.number } else { 0 }, 1);
        while step > 0 {
            match storage.read(&self.log(number + step)).await? {
                Some(bytes) => (found, number, step) = (Some(bytes), number + step, step * 2),
                None => step /= 2,
            }
        }
        let Some(bytes) = found else {
            self.number = 0;
            return Ok(None);
        };
        let commit = serde_json::from_slice(&bytes).ok().filter(|commit: &Commit| commit.version == VERSION);
        let invalid = || format!("{} is invalid, or a newer version of Hulse has written it", self.log(number));
        let commit = commit.ok_or_else(|| Error::Unavailable(invalid()))?;
        if (number, &commit.uuid) != (self.number, &self.latest.uuid) {
            storage.sync(&self.log(number)).await?;
            self.complete(storage, number, commit).await?;
        }
        let Commit { uuid, schema, partitioning, mut positions, .. } = self.latest.clone();
        let (partitioning, positions) = (Vec::from_iter(partitioning), positions.remove(&self.sink));
        Ok(Some(Table {
            uuid,
            schema,
            partitioning,
            metrics: Modes::none(),
            compression: codec::default(),
            positions,
            unverified: None,
        }))
    }

    async fn create(
        &mut self,
        storage: &Storage,
        schema: Schema,
        partitioning: Option<Partitioning>,
    ) -> Result<(), Error> {
        let uuid = Uuid::new_v4().to_string();
        self.commit(storage, Commit { version: VERSION, uuid, schema, partitioning, ..Commit::default() })
            .await
            .map(drop)
    }

    async fn set_schema(&mut self, storage: &Storage, schema: Schema) -> Result<(), Error> {
        self.commit(storage, Commit { schema, files: Vec::new(), ..self.latest.clone() }).await.map(drop)
    }

    fn location_of(&self, name: &str) -> String {
        format!("{}/_hulse/{}.staged", self.root, name.rsplit('/').next().unwrap_or(name))
    }

    async fn append(&mut self, storage: &Storage, files: &[DataFile], positions: String) -> Result<bool, Error> {
        let mut commit = Commit { files: files.iter().map(|file| file.name.clone()).collect(), ..self.latest.clone() };
        commit.positions.insert(self.sink.clone(), positions);
        self.commit(storage, commit).await
    }
}
