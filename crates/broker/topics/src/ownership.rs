//! Opens the logs of a topic only while this broker owns it. An opening fences whoever has the log open.

use futures_util::future::BoxFuture;
use managed_ledger::{Context, FirstLedger, ManagedLedger, OpenError, OpenOptions};
use pulsar_proto::TopicName;

/// Confirms an [`OwnershipGrant`](crate::OwnershipGrant).
pub trait GrantIssuer: Send + Sync {
    /// Returns `false` if another broker may have taken the topic's bundle.
    fn still_owns<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, bool>;
}

/// Opens the managed ledger `name`, which belongs to `topic`.
pub(crate) async fn open_log(
    context: &Context,
    name: &str,
    options: OpenOptions,
    first: FirstLedger,
    topic: &TopicName,
    issuer: Option<&dyn GrantIssuer>,
) -> Result<ManagedLedger, OpenError> {
    let is_owner = issuer.map(|issuer| || issuer.still_owns(topic));
    ManagedLedger::open_as_owner(context, name, options, first, is_owner.as_ref().map(|is_owner| is_owner as _)).await
}
