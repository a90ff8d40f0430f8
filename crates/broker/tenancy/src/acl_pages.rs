//! Moves Kafka's ACLs from the policies of a namespace into [`crate::pages`] when there are many.
//!
//! Only the stored node differs. Whoever gets policies from [`Tenancy`] finds all ACLs in them.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_types::BrokerError;
use cluster_version::Feature;
use metadata::{Expected, Guard, MetadataError, MetadataStore, Revision};
use policies::Policies;
use policies::acls::{Acl, Acls, FIELD};
use pulsar_proto::NamespaceName;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::namespaces::policies_path;
use crate::pages::{Chain, MAX_HEAD_BYTES, NewPages, Pages};
use crate::{Tenancy, encode, metadata_error};

/// The root of the pages. It is in the configuration store, like the policies.
pub const ACL_PAGES: &str = "/hulse-acl-pages-1";

const VERSION: u32 = 2;

/// Up to this many ACLs stay in the policies, where earlier releases read them.
const MAX_UNPAGED: usize = 200;

/// The policies field of a namespace with pages.
#[derive(Serialize, Deserialize)]
struct Head {
    version: u32,
    chain: Chain,
    changes: Changes,
}

#[derive(Default, Serialize, Deserialize)]
struct Changes {
    added: Vec<Acl>,
    removed: Vec<Acl>,
}

/// The ACLs in a chain of pages.
#[derive(Clone, Default)]
pub(crate) struct PagedAcls {
    chain: Chain,
    acls: Arc<BTreeSet<Acl>>,
}

/// Returns the namespace and the newest page, if the node has policies with pages.
pub fn newest_acl_page(path: &str, value: &[u8]) -> Option<(NamespaceName, u64)> {
    let namespace = NamespaceName::parse(path.strip_prefix("/admin/policies/")?).ok()?;
    Some((namespace, Head::of(&serde_json::from_slice(value).ok()?)?.chain.page))
}

impl Head {
    fn of(policies: &Policies) -> Option<Head> {
        Head::deserialize(policies.rest.get(FIELD)?).ok().filter(|head| head.version == VERSION)
    }
}

impl Changes {
    fn between(before: &BTreeSet<Acl>, after: &BTreeSet<Acl>) -> Changes {
        Changes {
            added: after.difference(before).cloned().collect(),
            removed: before.difference(after).cloned().collect(),
        }
    }

    fn apply(self, acls: &mut BTreeSet<Acl>) {
        self.removed.iter().for_each(|acl| _ = acls.remove(acl));
        acls.extend(self.added);
    }
}

impl Tenancy {
    /// Completes the policies and the revision that were read from a namespace's node.
    ///
    /// If the pages are corrupt, the field stays as it is stored. Then the namespace grants nothing, but its admins can
    /// still use it.
    pub(crate) async fn with_all_acls(
        &self,
        name: &NamespaceName,
        mut found: Option<(Policies, Revision)>,
    ) -> Result<Option<(Policies, Revision, PagedAcls)>, BrokerError> {
        while let Some((policies, revision)) = &mut found
            && let Some(head) = Head::of(policies)
        {
            if let Some(paged) = Box::pin(self.read_acl_pages(name, head.chain)).await.map_err(failed)? {
                let mut acls = BTreeSet::clone(&paged.acls);
                head.changes.apply(&mut acls);
                Acls::store(acls.into_iter().collect(), policies);
                return Ok(Some((std::mem::take(policies), *revision, paged)));
            }
            let again = self.read::<Policies>(&policies_path(name)).await?;
            if again.as_ref().is_some_and(|(_, now)| now == revision) {
                tracing::error!(namespace = %name, "a page of Kafka's ACLs is missing or corrupt: the namespace grants nothing");
                break;
            }
            found = again;
        }
        self.paged_acls.lock().remove(name.as_str());
        Ok(found.map(|(policies, revision)| (policies, revision, PagedAcls::default())))
    }

    /// Writes policies that [`Self::with_all_acls`] has returned. Returns false if another writer was first.
    pub(crate) async fn write_policies(
        &self,
        store: &dyn MetadataStore,
        name: &NamespaceName,
        (mut policies, revision, paged): (Policies, Revision, PagedAcls),
    ) -> Result<bool, BrokerError> {
        let (path, pages) = (policies_path(name), Pages::new(store, ACL_PAGES, name));
        let mut new = NewPages::default();
        if let Ok(acls) = Acls::of(&policies)
            && acls.as_slice().len() > MAX_UNPAGED
            && (paged.chain.page != 0 || self.may_page_acls().await?)
        {
            let acls = acls.as_slice().iter().cloned().collect();
            let mut head = Head { version: VERSION, chain: paged.chain, changes: Changes::between(&paged.acls, &acls) };
            let changes = encode(&head.changes);
            if changes.len() > MAX_HEAD_BYTES {
                let whole = || vec![encode(&Changes::between(&BTreeSet::new(), &acls)).into()];
                new = pages.write(paged.chain, changes.into(), whole).await.map_err(failed)?;
                (head.chain, head.changes) = (new.chain, Changes::default());
            }
            policies.rest.insert(FIELD.to_owned(), json!(head));
        } else if paged.chain.page != 0 {
            new = pages.write(Chain::default(), Vec::new(), Vec::new).await.map_err(failed)?;
        }
        pages
            .commit(&path, encode(&policies), Expected::Revision(revision), new)
            .await
            .map_err(|error| metadata_error(&path, error))
    }

    pub(crate) async fn delete_acl_pages(&self, guard: &Guard, name: &NamespaceName) -> Result<(), BrokerError> {
        self.paged_acls.lock().remove(name.as_str());
        Pages::new(guard, ACL_PAGES, name).delete_all().await.map_err(failed)
    }

    /// Another cluster may share the configuration store, and the release of its brokers is unknown.
    async fn may_page_acls(&self) -> Result<bool, BrokerError> {
        Ok(self.clusters().await?.iter().all(|cluster| *cluster == self.cluster || cluster == "global")
            && cluster_version::in_force(&*self.store)
                .await
                .map_err(crate::version_error)?
                .allows(Feature::PagedCollections))
    }

    async fn read_acl_pages(&self, name: &NamespaceName, chain: Chain) -> Result<Option<PagedAcls>, MetadataError> {
        let mut paged = self.paged_acls.lock().get(name.as_str()).cloned().unwrap_or_default();
        let pages = Pages::new(&*self.store, ACL_PAGES, name).read(chain.page, paged.chain.page).await?;
        let Some(pages) = pages.filter(|_| chain.page != 0) else { return Ok(None) };
        for page in pages {
            let Ok(changes) = serde_json::from_slice::<Changes>(page.changes()) else { return Ok(None) };
            if page.is_first() {
                paged.acls = Arc::default();
            }
            changes.apply(Arc::make_mut(&mut paged.acls));
        }
        paged.chain = chain;
        self.paged_acls.lock().insert(name.as_str().to_owned(), paged.clone());
        Ok(Some(paged))
    }
}

fn failed(error: MetadataError) -> BrokerError {
    metadata_error(ACL_PAGES, error)
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;
    use crate::TenancyLimits;

    const NODE: &str = "/admin/policies/t/n";
    const PARENT: &str = "/hulse-acl-pages-1/t%2Fn";

    fn broker(store: &Arc<MemoryStore>) -> Tenancy {
        let limits =
            TenancyLimits { default_bundles: 4, max_tenants: None, max_namespaces_per_tenant: None, threads: 1 };
        Tenancy::new(store.clone(), "c".to_owned(), limits)
    }

    fn text(number: usize) -> String {
        format!(
            r#"{{"pattern":{{"kind":"Group","name":"g","is_prefix":false}},"role":"{number:04}","host":null,"operation":"Read","allows":true}}"#
        )
    }

    fn acls(numbers: std::ops::Range<usize>) -> Vec<Acl> {
        numbers.map(|number| serde_json::from_str(&text(number)).unwrap()).collect()
    }

    async fn read(store: &Arc<MemoryStore>) -> Option<Vec<Acl>> {
        let namespace = broker(store).namespace(&"t/n".parse().unwrap()).await.unwrap().unwrap();
        Some(namespace.grants()?.acls.as_slice().to_vec())
    }

    #[tokio::test]
    async fn golden_pages_are_read_and_a_missing_one_grants_nothing() {
        let (store, [a, b, c]) = (Arc::new(MemoryStore::new()), [0, 1, 2].map(text));
        let head =
            format!(r#"{{"version":2,"chain":{{"page":2,"spareBytes":9}},"changes":{{"added":[{c}],"removed":[]}}}}"#);
        for (path, value) in [
            (NODE.to_owned(), format!(r#"{{"hulse_kafka_acls":{head}}}"#)),
            (format!("{PARENT}/0000000000000002"), format!("\0\0\0\0\0\0\0\x01{{\"added\":[],\"removed\":[{a}]}}")),
            (format!("{PARENT}/0000000000000001"), format!("\0\0\0\0\0\0\0\0{{\"added\":[{a},{b}],\"removed\":[]}}")),
        ] {
            store.put(&path, value.into(), Expected::Any).await.unwrap();
            assert_eq!(read(&store).await, path.ends_with('1').then(|| acls(1..3)));
        }
    }

    #[tokio::test]
    async fn acls_have_pages_while_they_are_many_and_all_brokers_read_them() {
        let (store, name) = (Arc::new(MemoryStore::new()), "t/n".parse().unwrap());
        let brokers = [broker(&store), broker(&store)];
        brokers[0].create_object(NODE, &Policies::default()).await.unwrap();
        let set = async |numbers: std::ops::Range<usize>| {
            let change = |policies: &mut Policies| {
                Acls::store(acls(numbers.clone()), policies);
                Ok::<_, BrokerError>(())
            };
            brokers[numbers.start % 2].update_namespace(&name, change).await.unwrap();
            assert_eq!(read(&store).await, Some(acls(numbers)));
            store.children(PARENT).await.unwrap().len()
        };
        for obstacle in ["/hulse/brokers/old", "/admin/clusters/other"] {
            store.put(obstacle, "{}".into(), Expected::Any).await.unwrap();
            assert_eq!(set(0..201).await, 0);
            store.delete(obstacle, Expected::Any).await.unwrap();
        }
        for first in (0..200).step_by(7) {
            assert!((1..=8).contains(&set(first..first + 201).await));
            assert!(store.get(NODE).await.unwrap().unwrap().value.len() < 2 * MAX_HEAD_BYTES);
        }
        assert_eq!([set(0..200).await, set(0..201).await], [0, 1]);
        brokers[0].delete_namespace(&brokers[0].guard(), &name).await.unwrap();
        assert!(!store.exists(PARENT).await.unwrap());
    }
}
