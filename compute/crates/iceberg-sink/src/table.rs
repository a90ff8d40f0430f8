//! What the sink needs of a table, whether a catalog or a log of files keeps it.

use connector::{Error, async_trait};

use crate::partition::Partitioning;
use crate::schema::Schema;
use crate::storage::Storage;

pub(crate) struct Table {
    /// A table that is dropped and created again has another one.
    pub uuid: String,
    pub schema: Schema,
    pub partitioning: Option<Partitioning>,
    /// The positions of this sink.
    pub positions: Option<String>,
}

/// A Parquet file that is stored, but not committed.
pub(crate) struct DataFile {
    /// The path below the table's data.
    pub name: String,
    pub location: String,
    pub partition: Option<i32>,
    pub rows: usize,
    pub bytes: usize,
    pub metrics: Vec<Metrics>,
}

pub(crate) struct Metrics {
    pub id: i32,
    pub nulls: usize,
    /// The lowest and the highest value, little-endian.
    pub bounds: [Vec<u8>; 2],
}

/// Each change applies to the table as it was last loaded, and has no effect if another writer was faster. After an
/// error its outcome is unknown.
#[async_trait(?Send)]
pub(crate) trait Catalog {
    fn connect(&mut self) -> Result<(), Error> {
        Ok(())
    }

    async fn load(&mut self, storage: &Storage) -> Result<Option<Table>, Error>;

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

    /// Returns whether the commit is known to have succeeded.
    async fn append(&mut self, storage: &Storage, files: &[DataFile], positions: String) -> Result<bool, Error>;
}
