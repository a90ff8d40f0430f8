//! What the sink needs of a table, whether a catalog or a log of files keeps it.

use connector::{Error, async_trait};
use parquet::basic::Compression;

use crate::metrics::{Metrics, Modes};
use crate::partition::{Partition, Partitioning};
use crate::schema::Schema;
use crate::storage::Storage;

pub(crate) struct Table {
    /// A table that is dropped and created again has another one.
    pub uuid: String,
    pub schema: Schema,
    pub partitioning: Vec<Partitioning>,
    pub metrics: Modes,
    pub compression: Compression,
    /// The positions of this sink, as far as the table has their rows.
    pub positions: Option<String>,
    pub unverified: Option<Unverified>,
}

/// Positions whose rows the table may have lost.
pub(crate) struct Unverified {
    pub positions: String,
    /// The error for a message within them.
    pub reason: String,
}

/// A Parquet file that is stored, but not committed.
pub(crate) struct DataFile {
    /// The path below the table's data.
    pub name: String,
    pub location: String,
    pub partition: Partition,
    pub rows: usize,
    pub bytes: usize,
    pub metrics: Vec<Metrics>,
}

/// Each change applies to the table as it was last loaded, and has no effect if another writer was faster. After an
/// error its outcome is unknown.
#[async_trait(?Send)]
pub(crate) trait Catalog {
    async fn load(&mut self, storage: &Storage) -> Result<Option<Table>, Error>;

    /// Gives the storage this table's encryption, and fresh credentials if the catalog vends them. It does not load the
    /// table anew.
    async fn renew_credentials(&self, _storage: &Storage) -> Result<(), Error> {
        Ok(())
    }

    /// The columns may get other ids.
    async fn create(
        &mut self,
        storage: &Storage,
        schema: Schema,
        partitioning: Option<Partitioning>,
    ) -> Result<(), Error>;

    async fn set_schema(&mut self, storage: &Storage, schema: Schema) -> Result<(), Error>;

    /// Returns where a file must be stored before its commit.
    fn location_of(&self, name: &str) -> String;

    /// Fails if the table has lost the last commit that had succeeded. [`load`](Self::load) checks that too.
    async fn verify(&mut self, _storage: &Storage) -> Result<(), Error> {
        Ok(())
    }

    /// Returns whether the commit is known to have succeeded.
    async fn append(&mut self, storage: &Storage, files: &[DataFile], positions: String) -> Result<bool, Error>;
}
