//! Durable notices of deletions, for state that only its owner can change.
//!
//! A *reader* registers once, as the node `/hulse/deletions-1/<topics|namespaces|users>/<reader>`. From then on each
//! deletion leaves a child there, which stays until the reader confirms it. Its name is the URL-encoded name of the topic
//! or namespace, or `user-` and that of the user. Its value is the time in Unix milliseconds, in decimal. An empty child
//! is no notice. This is a stored format.
//!
//! The readers of deleted tenants are clusters. Their nodes are below [`DELETED_TENANTS`], in the configuration store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_types::BrokerError;
use bytes::Bytes;
use futures_util::future::try_join_all;
use metadata::{Expected, Guard, MetadataError, MetadataStore, Node, Revision, Watch};
use pulsar_proto::topic_name::{decode_form, encode_form};
use pulsar_proto::{NamespaceName, TopicName};

use super::store_failed;
use crate::registration::unix_ms;

pub const DELETED_TENANTS: &str = "/hulse-deleted-tenants-1";

const USERS: &str = "/hulse/deletions-1/users";

/// Keeps the names `.` and `..` out of paths.
const USER_PREFIX: &str = "user-";

/// The deletions that a reader gets. Partitions and inactive topics are never among them.
#[derive(Clone, Copy, Debug)]
pub enum DeletionsOf {
    Namespaces,
    TopicsAndNamespaces,
}

/// The last deletion of one name. It is stored before the name can be used again.
#[derive(Clone, Debug)]
pub struct Deletion {
    pub namespace: NamespaceName,
    /// `None` if the whole namespace is deleted.
    pub topic: Option<TopicName>,
    /// In Unix milliseconds, by the clock of the deleting broker.
    pub at_ms: u64,
    revision: Revision,
}

/// The last deletion of a user of this name. It is stored before the name can be used again.
#[derive(Clone, Debug)]
pub struct DeletedUser {
    pub name: String,
    revision: Revision,
}

/// The last deletion of a tenant of this name by another cluster. It is stored before the name can be used again.
#[derive(Clone, Debug)]
pub struct DeletedTenant {
    pub name: String,
    revision: Revision,
}

/// What the node of a notice is read as.
pub trait Notice: Sized {
    /// `name` is that of the node, decoded.
    fn parse(name: &str, node: &Node) -> Option<Self>;

    /// Returns the name and the revision that it was parsed from.
    fn node(&self) -> (String, Revision);
}

/// A copy of the deletions that one reader has not confirmed. Any number of processes may have one. All methods are
/// cancel-safe.
pub struct Deletions<T = Deletion> {
    store: Arc<dyn MetadataStore>,
    path: String,
    watch: Watch,
    /// Keyed by the names of their nodes.
    pending: BTreeMap<String, T>,
    /// The nodes that must be read again.
    changed: BTreeSet<String>,
    must_list: bool,
}

impl Deletions {
    /// Registers a reader unless it is known, and reads its pending deletions.
    pub async fn follow(store: Arc<dyn MetadataStore>, reader: &str, of: DeletionsOf) -> Result<Self, BrokerError> {
        Self::register(store, of.root(), reader).await
    }

    /// Returns the pending deletion of the topic or namespace with this full name.
    pub fn of(&self, name: &str) -> Option<&Deletion> {
        self.pending.get(&encode_form(name))
    }
}

impl Deletions<DeletedUser> {
    /// Like [`Deletions::follow`], for the deletions of users.
    pub async fn follow_users(store: Arc<dyn MetadataStore>, reader: &str) -> Result<Self, BrokerError> {
        Self::register(store, USERS, reader).await
    }
}

impl Deletions<DeletedTenant> {
    pub(crate) async fn follow_tenants(store: Arc<dyn MetadataStore>, cluster: &str) -> Result<Self, BrokerError> {
        Self::register(store, DELETED_TENANTS, cluster).await
    }

    /// Returns a guard that holds while this notice is pending.
    pub fn guard_of(&self, tenant: &DeletedTenant) -> Guard {
        let path = format!("{}/{}", self.path, encode_form(&tenant.name));
        Guard::unconditional(self.store.clone()).while_unchanged(path, tenant.revision)
    }
}

impl<T: Notice> Deletions<T> {
    async fn register(store: Arc<dyn MetadataStore>, root: &str, reader: &str) -> Result<Self, BrokerError> {
        let path = format!("{root}/{}", encode_form(reader));
        if store.get_from_view(&path).await.map_err(store_failed)?.is_none() {
            store.put(&path, Bytes::new(), Expected::Any).await.map_err(store_failed)?;
        }
        let (watch, (pending, changed)) = (store.watch(&path), Default::default());
        let mut deletions = Deletions { store, path, watch, pending, changed, must_list: true };
        deletions.refresh().await?;
        Ok(deletions)
    }

    /// Returns a watch whose events call for [`Self::refresh`].
    pub fn watch(&self) -> Watch {
        self.store.watch(&self.path)
    }

    /// Takes in the changes that the store has announced. Without any, it does no I/O.
    pub async fn refresh(&mut self) -> Result<(), BrokerError> {
        while let Some(event) = self.watch.try_next() {
            match event.path() {
                Some(path) => self.changed.extend(path.get(self.path.len() + 1..).map(str::to_owned)),
                None => {
                    self.must_list = true;
                    self.changed.extend(self.pending.keys().cloned());
                }
            }
        }
        if self.must_list {
            let listed = self.store.children_from_view(&self.path).await.map_err(store_failed)?;
            self.changed.extend(listed.into_iter().filter(|name| !self.pending.contains_key(name)));
            self.must_list = false;
        }
        while let Some(name) = self.changed.first() {
            let node = self.store.get(&format!("{}/{name}", self.path)).await.map_err(store_failed)?;
            match node.and_then(|node| T::parse(&decode_form(name)?, &node)) {
                Some(deletion) => self.pending.insert(name.clone(), deletion),
                None => self.pending.remove(name),
            };
            self.changed.pop_first();
        }
        Ok(())
    }

    /// Like [`Self::refresh`], but also finds deletions whose announcement is still on its way.
    pub async fn catch_up(&mut self) -> Result<(), BrokerError> {
        self.must_list = true;
        self.refresh().await
    }

    pub fn pending(&self) -> impl Iterator<Item = &T> {
        self.pending.values()
    }

    /// Removes a deletion that has been carried out. It stays pending if the name has been deleted once more.
    pub async fn confirm(&mut self, deletion: &T) -> Result<(), BrokerError> {
        let (name, revision) = deletion.node();
        let name = encode_form(&name);
        let path = format!("{}/{name}", self.path);
        self.changed.insert(name);
        match self.store.delete(&path, Expected::Revision(revision)).await {
            Err(error) if !error.is_not_found() && !error.is_bad_version() => Err(store_failed(error)),
            Ok(()) | Err(_) => self.refresh().await,
        }
    }
}

impl DeletionsOf {
    fn root(self) -> &'static str {
        match self {
            DeletionsOf::Namespaces => "/hulse/deletions-1/namespaces",
            DeletionsOf::TopicsAndNamespaces => "/hulse/deletions-1/topics",
        }
    }
}

impl Notice for Deletion {
    fn parse(name: &str, node: &Node) -> Option<Deletion> {
        let topic = name.contains("://").then(|| TopicName::parse(name)).transpose().ok()?;
        let namespace = topic.as_ref().map(TopicName::namespace).or_else(|| NamespaceName::parse(name).ok())?;
        let at_ms = str::from_utf8(&node.value).ok()?.parse().ok()?;
        Some(Deletion { namespace, topic, at_ms, revision: node.stat.revision() })
    }

    fn node(&self) -> (String, Revision) {
        (self.topic.as_ref().map_or(self.namespace.as_str(), TopicName::as_str).to_owned(), self.revision)
    }
}

impl Notice for DeletedUser {
    fn parse(name: &str, node: &Node) -> Option<DeletedUser> {
        let name = name.strip_prefix(USER_PREFIX).filter(|_| !node.value.is_empty())?;
        Some(DeletedUser { name: name.to_owned(), revision: node.stat.revision() })
    }

    fn node(&self) -> (String, Revision) {
        (format!("{USER_PREFIX}{}", self.name), self.revision)
    }
}

impl Notice for DeletedTenant {
    fn parse(name: &str, node: &Node) -> Option<DeletedTenant> {
        (!node.value.is_empty()).then(|| DeletedTenant { name: name.to_owned(), revision: node.stat.revision() })
    }

    fn node(&self) -> (String, Revision) {
        (self.name.clone(), self.revision)
    }
}

/// Stores a notice for each reader of these kinds.
pub(super) async fn post(guard: &Guard, name: &str, kinds: &[DeletionsOf]) -> Result<(), BrokerError> {
    post_below(guard, name, &Vec::from_iter(kinds.iter().map(|kind| kind.root())), None).await
}

/// Stores a notice for each reader of the deletions of users.
pub(crate) async fn post_deleted_user(guard: &Guard, name: &str) -> Result<(), BrokerError> {
    post_below(guard, &format!("{USER_PREFIX}{name}"), &[USERS], None).await
}

/// Stores a notice for each cluster but the one that deletes the tenant.
pub(crate) async fn post_deleted_tenant(guard: &Guard, name: &str, own_cluster: &str) -> Result<(), BrokerError> {
    post_below(guard, name, &[DELETED_TENANTS], Some(&encode_form(own_cluster))).await
}

/// Reads from the store whether a cluster has the notice of a tenant.
pub(crate) async fn is_tenant_pending(
    store: &dyn MetadataStore,
    name: &str,
    cluster: &str,
) -> Result<bool, BrokerError> {
    let node = store.get(&format!("{DELETED_TENANTS}/{}/{}", encode_form(cluster), encode_form(name))).await;
    Ok(node.map_err(store_failed)?.is_some_and(|node| !node.value.is_empty()))
}

async fn post_below(guard: &Guard, name: &str, roots: &[&str], except: Option<&str>) -> Result<(), BrokerError> {
    let mut writes = Vec::new();
    for root in roots {
        let readers = guard.children(root).await.map_err(store_failed)?;
        for reader in readers.into_iter().filter(|reader| except != Some(reader.as_str())) {
            let path = format!("{root}/{reader}/{}", encode_form(name));
            writes.push(write(guard, path));
        }
    }
    match try_join_all(writes).await {
        // A name that is too long for a notice must still be deletable. No reader accepts such names.
        Ok(_) | Err(MetadataError::InvalidPath { .. }) => Ok(()),
        Err(error) => Err(store_failed(error)),
    }
}

/// Stores one notice. It is created empty, because a creation that comes late could not be refused.
async fn write(guard: &Guard, path: String) -> Result<(), MetadataError> {
    let store = guard.store();
    loop {
        let stat = match store.get(&path).await? {
            Some(node) => node.stat,
            None => match store.put(&path, Bytes::new(), Expected::Absent).await {
                Err(error) if error.is_bad_version() => continue,
                created => created?,
            },
        };
        match guard.put(&path, unix_ms().to_string().into(), stat.unchanged()).await {
            Err(error) if error.is_bad_version() => {}
            Err(error) if error.is_superseded() => {
                if let Some(empty) = store.get(&path).await?.filter(|node| node.value.is_empty()) {
                    // If another deletion is about to write it, that one starts again.
                    let _ = store.delete(&path, empty.stat.unchanged()).await;
                }
                return Err(error);
            }
            written => return written.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn a_notice_stays_until_its_last_version_is_confirmed() {
        let (store, kind) = (Arc::new(MemoryStore::new()), DeletionsOf::TopicsAndNamespaces);
        let golden = "/hulse/deletions-1/topics/r/persistent%3A%2F%2Fa%2Fb%2Fc";
        store.put(golden, "7".into(), Expected::Any).await.unwrap();
        let mut deletions = Deletions::follow(store.clone(), "r", kind).await.unwrap();
        let first = deletions.of("persistent://a/b/c").unwrap().clone();
        assert_eq!((first.namespace.as_str(), first.at_ms), ("a/b", 7));
        for name in ["persistent://a/b/c", "a/cluster/b"] {
            post(&Guard::unconditional(store.clone()), name, &[kind]).await.unwrap();
        }
        deletions.confirm(&first).await.unwrap();
        let pending: Vec<_> = deletions.pending().cloned().collect();
        assert_eq!(pending.iter().map(|one| one.topic.is_some()).collect::<Vec<_>>(), [false, true]);
        deletions.confirm(&pending[1]).await.unwrap();
        assert_eq!((deletions.pending().count(), store.exists(golden).await.unwrap()), (1, false));
    }

    #[tokio::test]
    async fn a_deleted_tenant_has_its_golden_notice_in_the_other_clusters() {
        let store = Arc::new(MemoryStore::new());
        let mut own = Deletions::follow_tenants(store.clone(), "a").await.unwrap();
        let mut other = Deletions::follow_tenants(store.clone(), "b").await.unwrap();
        post_deleted_tenant(&Guard::unconditional(store.clone()), "x=y", "a").await.unwrap();
        assert!(store.exists("/hulse-deleted-tenants-1/b/x%3Dy").await.unwrap());
        assert!(is_tenant_pending(&*store, "x=y", "b").await.unwrap());
        own.refresh().await.unwrap();
        other.refresh().await.unwrap();
        let tenant = other.pending().next().unwrap().clone();
        let guard = other.guard_of(&tenant);
        assert_eq!((own.pending().count(), tenant.name.as_str(), guard.has_ended().await), (0, "x=y", false));
        other.confirm(&tenant).await.unwrap();
        assert!(guard.has_ended().await && !is_tenant_pending(&*store, "x=y", "b").await.unwrap());
    }

    #[tokio::test]
    async fn a_deleted_user_has_its_golden_notice() {
        let store = Arc::new(MemoryStore::new());
        let golden = "/hulse/deletions-1/users/r/user-a%2Fb";
        let mut deletions = Deletions::follow_users(store.clone(), "r").await.unwrap();
        post_deleted_user(&Guard::unconditional(store.clone()), "a/b").await.unwrap();
        assert!(store.exists(golden).await.unwrap());
        deletions.refresh().await.unwrap();
        let user = deletions.pending().next().unwrap().clone();
        assert_eq!(user.name, "a/b");
        deletions.confirm(&user).await.unwrap();
        assert!(!store.exists(golden).await.unwrap());
    }
}
