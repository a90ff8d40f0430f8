//! The state of functions: values and counters in the metadata store.
//!
//! Every change is a compare-and-set, so instances on several workers can share a key.
//!
//! | Node | Value |
//! |---|---|
//! | `/function-state/TENANT/NAMESPACE/NAME` | the format version (1 byte), and the bytes in use (8, big-endian) |
//! | below it, `BUCKET/kKEY` | the value as it is; a counter has 8 bytes, big-endian, as in Pulsar |
//!
//! `KEY` is percent-encoded. `BUCKET` is the low byte of the key's CRC32C in hexadecimal; it keeps a list of children
//! within ZooKeeper's packet size. Space is charged before a value grows and released after it has shrunk, so a crash
//! can make the count too high, but never too low.

use std::sync::Arc;

use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore, Node};
use tokio::sync::Mutex;

/// The default limit of one function's state.
pub const DEFAULT_STATE_BYTES: u64 = 64 << 20;

const MAX_KEY_BYTES: usize = 1024;
const MAX_VALUE_BYTES: usize = 512 << 10;
/// A key with its value is charged in multiples of this, which stands for the cost of a node. It also spares most
/// changes the second write.
const UNIT_BYTES: usize = 256;
const FORMAT_VERSION: u8 = 1;
const LOCKS: usize = 64;

/// The state of all functions. Cheap to clone.
#[derive(Clone)]
pub struct StateStore {
    store: Arc<dyn MetadataStore>,
    max_bytes: u64,
    /// Makes the instances of this worker take turns at a key, so that they do not waste each other's writes.
    locks: Arc<[Mutex<()>]>,
}

/// The state of one function. A change is durable when its call returns `Ok`.
#[derive(Clone)]
pub struct FunctionState {
    all: StateStore,
    root: String,
}

/// Why state could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("a state key must have 1 to {MAX_KEY_BYTES} bytes, not {0}")]
    Key(usize),
    #[error("a state value must have at most {MAX_VALUE_BYTES} bytes, not {0}")]
    Value(usize),
    #[error("the state key holds a value of {0} bytes, which is not a counter")]
    NotACounter(usize),
    #[error("the counter would overflow 64 bits")]
    Overflow,
    #[error("the function's state has reached its limit of {0} bytes; delete keys, or raise functionStateMaxBytes")]
    Full(u64),
    #[error("the function's state has an unknown format; it was written by a newer version of Hulse")]
    Format,
    /// The change may have been made if the cause says that the outcome is unknown.
    #[error("cannot access the function's state: {0}")]
    Store(MetadataError),
}

impl StateError {
    /// Whether the same call would fail again.
    pub fn is_callers_fault(&self) -> bool {
        !matches!(self, Self::Format | Self::Store(_))
    }
}

impl StateStore {
    pub fn new(store: Arc<dyn MetadataStore>, max_bytes_per_function: u64) -> Self {
        StateStore { store, max_bytes: max_bytes_per_function, locks: (0..LOCKS).map(|_| Mutex::new(())).collect() }
    }

    pub fn of(&self, tenant: &str, namespace: &str, name: &str) -> FunctionState {
        let [tenant, namespace, name] = [tenant, namespace, name].map(http_client::escaped);
        FunctionState { all: self.clone(), root: format!("/function-state/{tenant}/{namespace}/{name}") }
    }

    /// Deletes the state of all functions of a namespace.
    pub async fn clear_namespace(&self, tenant: &str, namespace: &str) -> Result<(), StateError> {
        let [tenant, namespace] = [tenant, namespace].map(http_client::escaped);
        let parent = format!("/function-state/{tenant}");
        self.store.delete_recursive(&format!("{parent}/{namespace}")).await.map_err(StateError::Store)?;
        match self.store.delete(&parent, Expected::Any).await {
            Ok(()) | Err(MetadataError::NotEmpty { .. } | MetadataError::NotFound { .. }) => Ok(()),
            Err(error) => Err(StateError::Store(error)),
        }
    }
}

impl FunctionState {
    pub async fn get(&self, key: &str) -> Result<Option<Bytes>, StateError> {
        Ok(self.read(&self.path(key)?).await?.map(|node| node.value))
    }

    pub async fn put(&self, key: &str, value: Bytes) -> Result<(), StateError> {
        if value.len() > MAX_VALUE_BYTES {
            return Err(StateError::Value(value.len()));
        }
        self.change(key, |_| Ok((Some(value.clone()), ()))).await
    }

    /// Adds `amount` to a counter, which starts at 0, and returns the sum.
    pub async fn increment(&self, key: &str, amount: i64) -> Result<i64, StateError> {
        self.change(key, |old| {
            let counter = |old: &[u8]| old.try_into().map_err(|_| StateError::NotACounter(old.len()));
            let old = old.map(counter).transpose()?.map_or(0, i64::from_be_bytes);
            let sum = old.checked_add(amount).ok_or(StateError::Overflow)?;
            Ok((Some(Bytes::copy_from_slice(&sum.to_be_bytes())), sum))
        })
        .await
    }

    /// Deletes a value or a counter. A missing key is not an error.
    pub async fn delete(&self, key: &str) -> Result<(), StateError> {
        self.change(key, |_| Ok((None, ()))).await
    }

    /// Deletes all state of the function.
    pub async fn clear(&self) -> Result<(), StateError> {
        self.all.store.delete_recursive(&self.root).await.map_err(StateError::Store)
    }

    /// Replaces the value of `key` with what `decide` makes of it; `None` stands for no value.
    async fn change<T>(
        &self,
        key: &str,
        decide: impl Fn(Option<&[u8]>) -> Result<(Option<Bytes>, T), StateError>,
    ) -> Result<T, StateError> {
        let path = self.path(key)?;
        let _turn = self.all.locks[crc32c::crc32c(path.as_bytes()) as usize % LOCKS].lock().await;
        let cost =
            |value: Option<&[u8]>| value.map_or(0, |value| (key.len() + value.len()).next_multiple_of(UNIT_BYTES));
        loop {
            let node = self.read(&path).await?;
            let old = node.as_ref().map(|node| &node.value[..]);
            let (new, result) = decide(old)?;
            let growth = cost(new.as_deref()) as i64 - cost(old) as i64;
            self.charge(growth.max(0)).await?;
            let written = match new {
                Some(new) => self.all.store.put(&path, new, expected(node.as_ref())).await.map(drop),
                None if node.is_none() => Ok(()),
                None => self.all.store.delete(&path, expected(node.as_ref())).await,
            };
            let released = match &written {
                Ok(()) => growth.min(0),
                Err(error) if error.is_outcome_unknown() => 0,
                Err(_) => -growth.max(0),
            };
            // A failure leaves the count too high, which must not hide the outcome of the change.
            let _ = self.charge(released).await;
            match written {
                Ok(()) => return Ok(result),
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                Err(error) => return Err(StateError::Store(error)),
            }
        }
    }

    /// Adds `bytes` to the space in use, unless that would exceed the limit.
    async fn charge(&self, bytes: i64) -> Result<(), StateError> {
        if bytes == 0 {
            return Ok(());
        }
        loop {
            let node = self.read(&self.root).await?;
            let used = match node.as_ref().map_or(&[][..], |node| &node.value) {
                [] => 0,
                [FORMAT_VERSION, used @ ..] => u64::from_be_bytes(used.try_into().map_err(|_| StateError::Format)?),
                _ => return Err(StateError::Format),
            };
            let used = used.saturating_add_signed(bytes);
            if bytes > 0 && used > self.all.max_bytes {
                return Err(StateError::Full(self.all.max_bytes));
            }
            let value = [&[FORMAT_VERSION][..], &used.to_be_bytes()].concat();
            match self.all.store.put(&self.root, value.into(), expected(node.as_ref())).await {
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                done => return done.map(drop).map_err(StateError::Store),
            }
        }
    }

    async fn read(&self, path: &str) -> Result<Option<Node>, StateError> {
        self.all.store.get(path).await.map_err(StateError::Store)
    }

    fn path(&self, key: &str) -> Result<String, StateError> {
        if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
            return Err(StateError::Key(key.len()));
        }
        Ok(format!("{}/{:02x}/k{}", self.root, crc32c::crc32c(key.as_bytes()) & 0xff, http_client::escaped(key)))
    }
}

fn expected(node: Option<&Node>) -> Expected {
    Expected::unchanged(node)
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;

    fn store() -> Arc<dyn MetadataStore> {
        Arc::new(MemoryStore::new())
    }

    #[tokio::test]
    async fn the_stored_nodes_are_those_of_version_1() {
        let store = store();
        StateStore::new(store.clone(), 1024).of("t", "n", "f").increment("123456789", -2).await.unwrap();
        let value = async |path| store.get(path).await.unwrap().unwrap().value;
        assert_eq!(value("/function-state/t/n/f").await, &[1, 0, 0, 0, 0, 0, 0, 1, 0][..]);
        assert_eq!(value("/function-state/t/n/f/83/k123456789").await, &[255, 255, 255, 255, 255, 255, 255, 254][..]);
    }

    #[test]
    fn workers_that_share_a_counter_lose_no_increment() {
        let store = store();
        let runtime = || tokio::runtime::Builder::new_current_thread().build().unwrap();
        let worker = || StateStore::new(store.clone(), 1024).of("t", "n", "f");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let (runtime, state) = (runtime(), worker());
                    (0..2000).for_each(|_| assert!(runtime.block_on(state.increment("c", 1)).unwrap() > 0));
                });
            }
        });
        assert_eq!(runtime().block_on(worker().increment("c", 0)).unwrap(), 8000);
    }

    #[tokio::test]
    async fn limits_hold_and_space_is_released() {
        let all = StateStore::new(store(), 512);
        let state = all.of("t", "n", "f");
        state.put("../a/", Bytes::from_static(b"text")).await.unwrap();
        state.increment("b", i64::MAX).await.unwrap();
        assert!(matches!(state.increment("../a/", 1).await, Err(StateError::NotACounter(4))));
        assert!(matches!(state.increment("b", 1).await, Err(StateError::Overflow)));
        assert!(matches!(state.get("").await, Err(StateError::Key(0))));
        assert!(matches!(state.put("c", Bytes::new()).await, Err(StateError::Full(512))));
        assert_eq!(all.of("t", "n", "other").get("b").await.unwrap(), None);
        for _ in 0..2 {
            state.delete("b").await.unwrap();
        }
        state.put("c", Bytes::new()).await.unwrap();
        assert_eq!(state.get("c").await.unwrap(), Some(Bytes::new()));
        assert!(matches!(state.put("d", Bytes::new()).await, Err(StateError::Full(512))));
        state.clear().await.unwrap();
        assert_eq!(state.get("../a/").await.unwrap(), None);
    }
}
