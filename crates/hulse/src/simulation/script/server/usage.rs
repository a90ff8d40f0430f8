//! What a server takes of its machine and of the metadata store.

mod heap;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use disk::Disk as _;
use metadata::MetadataStore;

use self::heap::Freed;
use super::{MILLISECOND, Server, wait};

impl Server {
    /// Returns the name of each task of the process.
    pub(crate) fn tasks(&self) -> Vec<&'static str> {
        self.0.node.process().tasks()
    }

    /// Returns the disk space that each file takes. Unlike a real disk, the simulated one keeps the blocks beyond the end
    /// of a truncated file, and these do not count.
    pub(crate) fn space_of_files(&self) -> BTreeMap<PathBuf, u64> {
        let copy = self.disk().after_kill(0);
        let mut files = copy.files();
        for (path, bytes) in &mut files {
            let before = copy.used_bytes();
            copy.remove(path).unwrap();
            *bytes = (before - copy.used_bytes()).min(*bytes);
        }
        files
    }

    /// Returns how often this node has read from the metadata store since the last call. A standalone reads its disk.
    pub(crate) fn take_metadata_reads(&self) -> u64 {
        self.0.node.machine().store.take_reads().into_values().map(u64::from).sum()
    }

    /// Like [`Self::take_metadata_reads`], for each path.
    pub(crate) fn take_metadata_reads_by_path(&self) -> BTreeMap<String, u32> {
        self.0.node.machine().store.take_reads()
    }

    /// Returns the embedded store of a running standalone, or a new session of the nodes' store.
    pub(crate) fn store(&self) -> Arc<dyn MetadataStore> {
        let machine = self.0.node.machine();
        match machine.embedded.get().and_then(|store| store.upgrade()) {
            Some(store) => store,
            None => Arc::new(machine.store.0.connect()),
        }
    }

    /// Returns the path of each node in the metadata store, with the size of its value.
    pub(crate) async fn metadata(&self) -> BTreeMap<String, usize> {
        let store = self.store();
        let (mut found, mut paths) = (BTreeMap::new(), vec!["/".to_owned()]);
        while let Some(path) = paths.pop() {
            let children = store.children(&path).await.unwrap();
            paths.extend(children.iter().map(|child| format!("{}/{child}", path.trim_end_matches('/'))));
            if path != "/" {
                let bytes = store.get(&path).await.unwrap().map_or(0, |node| node.value.len());
                found.insert(path, bytes);
            }
        }
        found
    }

    /// Returns the sum of the series of this name whose labels contain each of `labels`.
    pub(crate) async fn metric_sum(&self, name: &str, labels: &[&str]) -> u64 {
        let (page, start) = (self.call("GET", "/metrics/", ()).await.1, format!("{name}{{"));
        let lines = page.lines().filter(|line| line.starts_with(&start) && labels.iter().all(|it| line.contains(it)));
        let values = Vec::from_iter(lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap()));
        assert!(!values.is_empty(), "there is no series {name} with {labels:?}");
        values.into_iter().sum::<f64>() as u64
    }

    /// Like [`Self::kill`], and closes the Pulsar clients first. Returns the memory that this has freed.
    pub(crate) async fn kill_and_weigh(&self) -> Freed {
        // The simulated network frees large buffers some milliseconds after a connection has ended.
        Server::close_pulsar_clients().await;
        wait(100 * MILLISECOND).await;
        self.kill();
        // The tasks are dropped in their next turns.
        heap::freed_by(wait(MILLISECOND)).await
    }
}
