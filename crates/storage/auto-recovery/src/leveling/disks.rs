//! The reports by which nodes tell each other how full their disks are.
//!
//! A report is the ephemeral node `/hulse/nodes-1/disks/<bookie>`. Its text has the used bytes and the total bytes in
//! decimal, separated by a space. Further words are ignored.

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::BookieId;
use bytes::Bytes;
use futures_util::future::try_join_all;
use ledger::ErrorChain;
use metadata::{CreateMode, Event, Expected, MetadataError, MetadataStore, Watch};
use runtime::{BackgroundJob, Next, Work};

use super::plan::{Disks, Usage};
use super::{LevelingError, OwnDisk};
use crate::catalog::failed;
use crate::{Catalog, CatalogError};

pub(super) const DISKS: &str = "/hulse/nodes-1/disks";

/// A report is written again when the disks have changed by this share, so a quiet node writes nothing.
const REPORTED_CHANGE: f64 = 0.005;

/// The task that keeps the report of one node current.
pub struct DiskReporter {
    store: Arc<dyn MetadataStore>,
    path: String,
    disk: Arc<dyn OwnDisk>,
    /// Tells when the report has gone with a session.
    changes: Watch,
    reported: Option<Usage>,
}

impl DiskReporter {
    pub fn new(store: Arc<dyn MetadataStore>, id: &BookieId, disk: Arc<dyn OwnDisk>) -> DiskReporter {
        let path = format!("{DISKS}/{id}");
        DiskReporter { changes: store.watch(&path), store, path, disk, reported: None }
    }

    /// Measures the disks at this interval. Never returns.
    pub async fn report_every(self, interval: Duration) {
        BackgroundJob::new("tell the other nodes how full the disks are").every(interval, self).await;
    }

    async fn report(&mut self) -> Result<(), LevelingError> {
        while let Some(event) = self.changes.try_next() {
            self.reported.take_if(|_| matches!(event, Event::Deleted { .. } | Event::Resync));
        }
        let (usage, _) = self.disk.measure().await?;
        if self.reported.is_none_or(|reported| (usage.share() - reported.share()).abs() >= REPORTED_CHANGE) {
            self.reported = None;
            self.write(encode(usage)).await?;
            self.reported = Some(usage);
        }
        Ok(())
    }

    async fn write(&self, value: Bytes) -> Result<(), MetadataError> {
        match self.store.get(&self.path).await? {
            // Without a version, the write would create a missing node as a persistent one.
            Some(node) if node.stat.mine => {
                return self.store.put(&self.path, value, Expected::Version(node.stat.version)).await.map(drop);
            }
            // It is that of an earlier session.
            Some(_) => self.store.delete(&self.path, Expected::Any).await?,
            None => {}
        }
        self.store.create(&self.path, value, CreateMode::Ephemeral).await.map(drop)
    }
}

impl Work for DiskReporter {
    type Error = String;

    async fn run(&mut self) -> Result<Next, String> {
        self.report().await.map(Next::from).map_err(|error| ErrorChain(&*error).to_string())
    }
}

pub(super) async fn read_all(catalog: &Catalog) -> Result<Disks, CatalogError> {
    let names = catalog.store.children(DISKS).await.map_err(failed("list", DISKS))?;
    let bookies = Vec::from_iter(names.into_iter().map(BookieId));
    let reports = try_join_all(Vec::from_iter(bookies.iter().map(|bookie| read(catalog, bookie)))).await?;
    Ok(bookies.into_iter().zip(reports).filter_map(|(bookie, report)| Some((bookie, report?))).collect())
}

/// Returns `None` if the bookie has no report that can be parsed.
pub(super) async fn read(catalog: &Catalog, bookie: &BookieId) -> Result<Option<Usage>, CatalogError> {
    let path = format!("{DISKS}/{bookie}");
    let node = catalog.store.get(&path).await.map_err(failed("read", &path))?;
    Ok(node.and_then(|node| decode(&node.value)))
}

fn encode(Usage { used_bytes, total_bytes }: Usage) -> Bytes {
    format!("{used_bytes} {total_bytes}").into()
}

fn decode(value: &[u8]) -> Option<Usage> {
    let mut numbers = str::from_utf8(value).ok()?.split(' ').map(str::parse);
    let usage = Usage { used_bytes: numbers.next()?.ok()?, total_bytes: numbers.next()?.ok()? };
    (usage.total_bytes > 0 && usage.used_bytes <= usage.total_bytes).then_some(usage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_report() {
        let usage = Usage { used_bytes: 850, total_bytes: 1000 };
        assert_eq!(encode(usage), "850 1000");
        assert_eq!([&b"850 1000"[..], b"850 1000 later"].map(decode), [Some(usage); 2]);
        assert_eq!([&b""[..], b"850", b"0 0", b"2 1", b"-1 5", b"\xff 1"].map(decode), [None; 6]);
    }
}
