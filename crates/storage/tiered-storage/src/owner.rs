//! Records in each store who owns it, so that a copy without a mark, such as a disk snapshot, deletes nothing there.
//!
//! The object [`OWNER`] has a random id of the store and a *generation*. The owner's metadata has that generation too,
//! and gets each new one first. So a server whose metadata has a lower one is a copy that the owner has left behind.
//!
//! A recent copy has the current generation, like an owner that restarts. So a starting process writes a [`CLAIM`], and
//! waits before its first write. An owner that runs answers with a new generation. That harms no broker of its own
//! cluster, which shares its metadata. A promotion outranks all generations until then.
//!
//! Only the broker's own store can make the cluster a copy, because a tenant may control the store of a policy.

use std::sync::{Arc, Weak};
use std::time::Duration;

use copy_status::{CopyStatus, IsCopy, Record};
use ledger::ErrorChain;
use managed_ledger::{StorageError, StorageErrorKind};
use metadata::Expected;
use object_store::Attributes;
use runtime::{Backoff, clock, random};
use tokio::time::sleep;

use crate::store::Store;

/// Both objects have an [`Owner`] as text. Their names end in the CRC32C of the cluster's identity.
const OWNER: &str = "hulse-owner-1-";
const CLAIM: &str = "hulse-claim-1-";

/// The node of a store's id has the highest generation that this cluster has given it, in decimal.
const GENERATIONS: &str = "/hulse/store-generations-1";

/// How often an owner looks for a claim.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long a claim waits for an answer.
const CLAIM_WAIT: Duration = Duration::from_secs(5);

/// Decides whether this process may write to a store.
pub(crate) struct Ownership {
    pub status: CopyStatus,
    owner_name: String,
    claim_name: String,
    /// The broker's own store.
    own: Option<Arc<Store>>,
}

/// A store's id, and a generation of it. Generations begin at the time in Unix milliseconds, so that two servers do not
/// give out the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    id: u64,
    generation: u64,
}

impl Ownership {
    pub(crate) fn new(status: CopyStatus, cluster: &[u8], own: Option<Arc<Store>>) -> Ownership {
        let name = |prefix| format!("{prefix}{:08x}", crc32c::crc32c(cluster));
        Ownership { status, owner_name: name(OWNER), claim_name: name(CLAIM), own }
    }

    /// Fails unless the store is this cluster's now. The first call of a process may wait for [`CLAIM_WAIT`].
    pub(crate) async fn require(&self, store: &Store) -> Result<(), StorageError> {
        // A copy is known by the broker's own store, also if nobody answers for that of a policy.
        self.status.require_original().await.map_err(refusal)?;
        let held = self.hold(store).await?;
        match read(store, &self.owner_name).await? {
            Some(found) if found != held => self.judge(store, found).await.map(drop),
            Some(_) | None => self.status.check().map_err(refusal),
        }
    }

    /// Whether a store names another owner.
    pub(crate) async fn is_foreign(&self, store: &Store) -> Result<bool, StorageError> {
        let Some(found) = read(store, &self.owner_name).await? else { return Ok(false) };
        Ok(!self.is_ours(found, &self.record().await?).await?)
    }

    /// Claims the store, and answers the claims of others. Ends when the store is dropped.
    pub(crate) async fn defend(self: Arc<Self>, store: Weak<Store>) {
        let mut backoff = Backoff::new(POLL_INTERVAL, 15 * POLL_INTERVAL);
        let mut answered = None;
        while let Some(store) = store.upgrade() {
            let outcome = self.answer_claim(&store, &mut answered).await;
            if self.is_own(&store) {
                self.status.end_check();
            }
            match outcome {
                Ok(()) => backoff.reset(),
                Err(_) if self.status.check().is_err() => {
                    *store.held.lock().await = None;
                    self.status.until_original().await;
                    continue;
                }
                // Uploads and deletions report the same error.
                Err(error) => tracing::debug!(%error, "cannot check who owns an offload store"),
            }
            drop(store);
            sleep(backoff.next_delay()).await;
        }
    }

    async fn answer_claim(&self, store: &Store, answered: &mut Option<Owner>) -> Result<(), StorageError> {
        self.status.check().map_err(refusal)?;
        let held = self.hold(store).await?;
        let Some(claim) = read(store, &self.claim_name).await?.filter(|claim| Some(*claim) != *answered) else {
            return Ok(());
        };
        let found = read(store, &self.owner_name).await?.unwrap_or(held);
        let record = self.judge(store, found).await?;
        // Otherwise another broker has answered.
        if found.generation <= claim.generation {
            *store.held.lock().await = Some(self.raise(store, held.id, &record).await?);
        }
        *answered = Some(claim);
        Ok(())
    }

    /// Claims the store unless this process has done so. Returns a record that is known to be this cluster's.
    async fn hold(&self, store: &Store) -> Result<Owner, StorageError> {
        let mut held = store.held.lock().await;
        match *held {
            Some(owner) => Ok(owner),
            None => Ok(*held.insert(self.claim(store).await?)),
        }
    }

    async fn claim(&self, store: &Store) -> Result<Owner, StorageError> {
        store.check_directory().await?;
        let Some(found) = read(store, &self.owner_name).await? else {
            let record = self.record().await?;
            record.check().map_err(refusal)?;
            return self.raise(store, random::value(), &record).await;
        };
        let record = self.judge(store, found).await?;
        if found.generation < record.generation {
            // A promoted server does not wait for an answer.
            return self.raise(store, found.id, &record).await;
        }
        write(store, &self.claim_name, found).await?;
        sleep(CLAIM_WAIT).await;
        let found = read(store, &self.owner_name).await?.unwrap_or(found);
        let record = self.judge(store, found).await?;
        self.raise(store, found.id, &record).await
    }

    /// Fails unless this is an original that owns the store, or takes it over now because it has been promoted. The
    /// metadata must be read after `found`, because a broker of this cluster may be raising the generation.
    async fn judge(&self, store: &Store, found: Owner) -> Result<Record, StorageError> {
        let record = self.record().await?;
        record.check().map_err(refusal)?;
        if found.generation < record.generation {
            let owner = self.raise(store, found.id, &record).await?;
            // This claim only makes a former owner look at the new generation.
            write(store, &self.claim_name, Owner { generation: record.generation, ..owner }).await?;
        }
        if self.is_ours(found, &record).await? {
            return Ok(record);
        }
        let reason = format!("another server owns the offload store {}", store.location.url_of(""));
        if self.is_own(store) {
            tracing::warn!(
                reason,
                "this server has become a copy; if the other one is gone, run `hulse admin copy promote`"
            );
            self.status.yield_to(found.generation, &reason).await.map_err(|error| unavailable(&error))?;
        }
        Err(refusal(IsCopy { reason }))
    }

    async fn is_ours(&self, found: Owner, record: &Record) -> Result<bool, StorageError> {
        Ok(found.generation <= record.generation || found.generation <= self.generation(found.id).await?.0)
    }

    /// Gives the store a generation that no earlier copy of the metadata has.
    async fn raise(&self, store: &Store, id: u64, record: &Record) -> Result<Owner, StorageError> {
        let owner = loop {
            let (last, expected) = self.generation(id).await?;
            let generation = last.max(record.generation).saturating_add(1).max(clock::unix().as_millis() as u64);
            match self.status.store().put(&node_of(id), generation.to_string().into(), expected).await {
                Ok(_) => break Owner { id, generation },
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(unavailable(&error)),
            }
        };
        write(store, &self.owner_name, owner).await.map(|()| owner)
    }

    async fn generation(&self, id: u64) -> Result<(u64, Expected), StorageError> {
        let node = self.status.store().get(&node_of(id)).await.map_err(|error| unavailable(&error))?;
        let Some(node) = node else { return Ok((0, Expected::Absent)) };
        let generation = str::from_utf8(&node.value).ok().and_then(|text| text.parse().ok());
        Ok((generation.unwrap_or(0), Expected::Version(node.stat.version)))
    }

    async fn record(&self) -> Result<Record, StorageError> {
        self.status.read().await.map_err(|error| unavailable(&error))
    }

    fn is_own(&self, store: &Store) -> bool {
        self.own.as_ref().is_some_and(|own| own.location == store.location)
    }
}

impl Owner {
    fn parse(text: &[u8]) -> Option<Owner> {
        let (id, generation) = str::from_utf8(text).ok()?.trim_end().split_once(' ')?;
        Some(Owner { id: u64::from_str_radix(id, 16).ok()?, generation: generation.parse().ok()? })
    }

    fn to_text(self) -> String {
        format!("{:016x} {}\n", self.id, self.generation)
    }
}

pub(crate) fn refusal(copy: IsCopy) -> StorageError {
    StorageError::new(StorageErrorKind::Settings, copy.to_string())
}

fn unavailable(error: &dyn std::error::Error) -> StorageError {
    StorageError::unavailable(ErrorChain(error).to_string())
}

fn node_of(id: u64) -> String {
    format!("{GENERATIONS}/{id:016x}")
}

async fn read(store: &Store, name: &str) -> Result<Option<Owner>, StorageError> {
    let Some(text) = store.read_note(name).await? else { return Ok(None) };
    let url = store.location.url_of(name);
    let corrupt = || format!("object {url} is corrupt: delete it if no other server uses the store");
    Owner::parse(&text).map(Some).ok_or_else(|| StorageError::unavailable(corrupt()))
}

async fn write(store: &Store, name: &str, owner: Owner) -> Result<(), StorageError> {
    store.check_directory().await?;
    store.put(name, owner.to_text().into(), Attributes::new()).await
}

#[cfg(test)]
mod tests {
    use metadata::{MemoryStore, MetadataStore};
    use object_store::memory::InMemory;

    use super::*;
    use crate::client::Client;
    use crate::settings::{Credentials, Driver, Location};

    /// A process with the metadata `nodes`, which has started and uses `bucket`.
    struct Process {
        nodes: Arc<dyn MetadataStore>,
        ownership: Arc<Ownership>,
        store: Arc<Store>,
        defence: tokio::task::JoinHandle<()>,
    }

    impl Process {
        async fn start(nodes: Arc<dyn MetadataStore>, bucket: &Arc<InMemory>, cluster: &str, is_own: bool) -> Process {
            let (region, prefix) = (String::new(), String::new());
            let endpoint = "http://store.test".to_owned();
            let location = Location { driver: Driver::S3, bucket: "b".to_owned(), region, endpoint, prefix };
            let store = Arc::new(Store::new(location, Credentials::default(), 1, Some(Client::of(bucket.clone()))));
            let status = CopyStatus::open(nodes.clone()).await.unwrap();
            let ownership = Arc::new(Ownership::new(status, cluster.as_bytes(), is_own.then(|| store.clone())));
            let defence = tokio::spawn(ownership.clone().defend(Arc::downgrade(&store)));
            Process { nodes, ownership, store, defence }
        }

        async fn first(bucket: &Arc<InMemory>) -> Process {
            let first = Process::on(Arc::new(MemoryStore::new()), bucket).await;
            assert!(first.may_write().await);
            first
        }

        async fn on(nodes: Arc<dyn MetadataStore>, bucket: &Arc<InMemory>) -> Process {
            Process::start(nodes, bucket, "c", true).await
        }

        async fn snapshot(&self) -> Arc<dyn MetadataStore> {
            let copy = MemoryStore::new();
            for name in self.nodes.children(GENERATIONS).await.unwrap() {
                let path = format!("{GENERATIONS}/{name}");
                copy.put(&path, self.nodes.get(&path).await.unwrap().unwrap().value, Expected::Any).await.unwrap();
            }
            Arc::new(copy)
        }

        fn kill(self) -> Arc<dyn MetadataStore> {
            self.defence.abort();
            self.nodes
        }

        async fn may_write(&self) -> bool {
            self.ownership.require(&self.store).await.is_ok()
        }

        fn is_copy(&self) -> bool {
            self.ownership.status.check().is_err()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn golden_objects_of_version_1() {
        let golden = "00000000000000ab 1700000000000\n";
        let owner = Owner { id: 0xab, generation: 1_700_000_000_000 };
        assert_eq!((Owner::parse(golden.as_bytes()), owner.to_text()), (Some(owner), golden.to_owned()));
        assert_eq!(node_of(owner.id), "/hulse/store-generations-1/00000000000000ab");
        let process = Process::start(Arc::new(MemoryStore::new()), &Arc::default(), "123456789", true).await;
        assert_eq!(process.ownership.owner_name, "hulse-owner-1-e3069283");
        assert_eq!(process.ownership.claim_name, "hulse-claim-1-e3069283");
    }

    #[tokio::test(start_paused = true)]
    async fn restarts_further_brokers_and_other_clusters_are_no_copies() {
        let bucket = &Arc::default();
        let first = Process::on(Process::first(bucket).await.kill(), bucket).await;
        let second = Process::on(first.nodes.clone(), bucket).await;
        let other = Process::start(Arc::new(MemoryStore::new()), bucket, "other", true).await;
        sleep(10 * CLAIM_WAIT).await;
        let third = Process::on(first.nodes.clone(), bucket).await;
        for process in [third, first, second, other] {
            assert!(process.may_write().await && !process.is_copy());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_running_owner_answers_a_snapshot_at_any_moment_of_its_interval() {
        let bucket = &Arc::default();
        let original = Process::first(bucket).await;
        for step in 0..10 {
            sleep(POLL_INTERVAL * step / 7).await;
            let copy = Process::on(original.snapshot().await, bucket).await;
            assert!(!copy.may_write().await && copy.is_copy());
            assert!(original.may_write().await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_older_snapshot_is_a_copy_even_while_the_owner_is_down() {
        let bucket = &Arc::default();
        let original = Process::first(bucket).await;
        let snapshots = [original.snapshot().await, Arc::new(MemoryStore::new())];
        let original = Process::on(original.kill(), bucket).await;
        assert!(original.may_write().await);
        original.kill();
        for snapshot in snapshots {
            let copy = Process::on(snapshot, bucket).await;
            assert!(!copy.may_write().await && copy.is_copy());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_promotion_makes_the_former_owner_a_copy() {
        let bucket = &Arc::default();
        let original = Process::first(bucket).await;
        let copy = Process::on(original.snapshot().await, bucket).await;
        assert!(!copy.may_write().await);
        for (promoted, former) in [(&copy, &original), (&original, &copy)] {
            sleep(CLAIM_WAIT).await;
            promoted.ownership.status.promote().await.unwrap();
            sleep(CLAIM_WAIT).await;
            assert!(former.is_copy() && !former.may_write().await && promoted.may_write().await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_store_of_a_policy_protects_only_itself() {
        let bucket = &Arc::default();
        let original = Process::first(bucket).await;
        let copy = Process::start(original.snapshot().await, bucket, "c", false).await;
        assert!(!copy.may_write().await && !copy.is_copy());
    }
}
