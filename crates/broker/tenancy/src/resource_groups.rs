//! Resource groups: rate limits that several namespaces share. Their limiters cover the traffic that this broker serves.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, SharedLimits};
use metadata::Expected;
use policies::{Policies, ResourceGroup};
use rate_limit::{Limit, Rate, Rates};
use runtime::clock::since_start;

use super::namespaces::{check_name, not_found};
use super::{Tenancy, encode, metadata_error};

/// The rate limiters of a resource group. They are updated in place when the rates change, so their users keep sharing
/// them.
pub(super) struct GroupLimits {
    /// Version of the node that the rates were read from, or -1 if there was no node.
    version: i64,
    /// The limiters as namespaces get them: `publish` and `dispatch`, each only while its rates impose a limit.
    limits: SharedLimits,
    /// The stored rates of publishing and of dispatch. The limiters may run at a share of them.
    rates: [Rates; 2],
    publish: Arc<Limit>,
    dispatch: Arc<Limit>,
}

pub(super) const RESOURCE_GROUPS: &str = "/admin/resourcegroups";

fn path(group: &str) -> String {
    format!("{RESOURCE_GROUPS}/{group}")
}

/// Returns the resource group that a namespace belongs to.
pub(super) fn group_of(policies: &Policies) -> Option<&str> {
    policies.rest.get("resource_group_name").and_then(serde_json::Value::as_str)
}

impl Tenancy {
    pub async fn resource_groups(&self) -> Result<Vec<String>, BrokerError> {
        self.children(RESOURCE_GROUPS).await
    }

    pub async fn resource_group(&self, group: &str) -> Result<Option<ResourceGroup>, BrokerError> {
        Ok(self.read(&path(group)).await?.map(|(group, _)| group))
    }

    /// Creates the group, or updates the fields that are set in `given`.
    pub async fn set_resource_group(&self, group: &str, given: ResourceGroup) -> Result<(), BrokerError> {
        check_name("resource group", group)?;
        let path = path(group);
        loop {
            let Some((mut present, revision)) = self.read::<ResourceGroup>(&path).await? else {
                if self.create_object(&path, &given).await? {
                    break;
                }
                continue;
            };
            present.update(given.clone());
            match self.store.put(&path, encode(&present), Expected::Revision(revision)).await {
                Ok(_) => break,
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(metadata_error(&path, error)),
            }
        }
        self.invalidate_all_namespaces();
        Ok(())
    }

    /// Fails with `NotFound`, or with `PreconditionFailed` while a namespace belongs to the group.
    pub async fn delete_resource_group(&self, group: &str) -> Result<(), BrokerError> {
        let path = path(group);
        if self.read::<ResourceGroup>(&path).await?.is_none() {
            return Err(not_found("resource group", group));
        }
        for name in self.all_namespaces().await? {
            let namespace = self.namespace(&name).await?;
            if namespace.is_some_and(|namespace| group_of(&namespace.policies) == Some(group)) {
                let message = format!("namespace `{}` is in resource group `{group}`", name.as_str());
                return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
            }
        }
        self.store.delete_recursive(&path).await.map_err(|error| metadata_error(&path, error))
    }

    /// Calls `visit` for each group that this broker has used, with its configured rates of publishing and of dispatch.
    /// It also gets the limits that this broker enforces for the group, and may change them.
    pub fn visit_groups(&self, mut visit: impl FnMut(&str, [Rates; 2], &SharedLimits)) {
        self.groups.lock().iter().for_each(|(name, group)| visit(name, group.rates, &group.limits));
    }

    /// Returns the group's limiters, updated to the stored rates. A group that does not exist imposes no limits.
    pub(super) async fn group_limits(&self, group: &str) -> Result<SharedLimits, BrokerError> {
        let (stored, version) = match self.read_from_view::<ResourceGroup>(&path(group)).await? {
            Some((stored, revision)) => (stored, revision.version),
            None => (ResourceGroup::default(), -1),
        };
        let rates = |messages: Option<i32>, bytes: Option<i64>| Rates {
            messages: messages.and_then(|rate| Rate::per_second(i64::from(rate))),
            bytes: bytes.and_then(Rate::per_second),
        };
        let publish = rates(stored.publish_rate_in_msgs, stored.publish_rate_in_bytes);
        let dispatch = rates(stored.dispatch_rate_in_msgs, stored.dispatch_rate_in_bytes);
        let mut groups = self.groups.lock();
        let group = groups.entry(group.to_owned()).or_insert_with(|| {
            let [publish, dispatch] =
                [publish, dispatch].map(|rates| Arc::new(Limit::shared(rates, self.limits.read().threads)));
            GroupLimits {
                version: i64::MIN,
                limits: SharedLimits::default(),
                rates: [Rates::NONE; 2],
                publish,
                dispatch,
            }
        });
        // Of two concurrent readers, the slower one may have read an older version.
        if version > group.version || version == -1 {
            let now = since_start();
            group.publish.set(now, publish);
            group.dispatch.set(now, dispatch);
            (group.version, group.rates) = (version, [publish, dispatch]);
            group.limits = SharedLimits {
                publish: publish.is_limited().then(|| group.publish.clone()),
                dispatch: dispatch.is_limited().then(|| group.dispatch.clone()),
            };
        }
        Ok(group.limits.clone())
    }
}
