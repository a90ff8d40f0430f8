//! Stores what another cluster says about a group. Its role needs the rights of a replicator and of a member.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use authorization::Caller;
use broker::api::{Access, BrokerError, BrokerErrorKind, NamespaceName, TopicName};
use futures_util::future::join_all;
use kafka_groups::{Call, MAX_STRING_BYTES, Offset, Partition, StoredOffset};
use policies::acls::Operation;
use serde_json::Value;

use super::translation::MAX_ORIGINS;
use super::{Commit, MAX_PARTITIONS, Outcome, PeerRequest, REPLICATE_OFFSETS, Update, VERSION, ask, invalid};
use crate::groups::machine::inspect;
use crate::groups::{Group, check_group_id};
use crate::{Client, Code, Cx, Refusal, Shared, Topic};

pub(crate) fn start(shared: &Arc<Shared>) {
    let weak = Arc::downgrade(shared);
    shared.broker.replication().set_offset_receiver(Box::new(move |caller, topic, body| {
        let shared = weak.upgrade();
        Box::pin(async move {
            forward(&shared.ok_or_else(BrokerError::stopping)?, caller, topic, body).await.map_err(|refusal| {
                let kind = match refusal.code {
                    Code::GroupAuthorizationFailed | Code::TopicAuthorizationFailed => BrokerErrorKind::Unauthorized,
                    Code::InvalidRequest | Code::InvalidTopicException | Code::InvalidGroupId => {
                        BrokerErrorKind::InvalidArgument
                    }
                    _ => BrokerErrorKind::ServiceNotReady,
                };
                BrokerError::new(kind, refusal.message)
            })
        })
    }));
}

/// Passes an update to the coordinator of its group.
async fn forward(shared: &Arc<Shared>, caller: Caller, topic: TopicName, body: Value) -> Result<Value, Refusal> {
    let update: Update = serde_json::from_value(body).map_err(invalid)?;
    let is_large = |commit: &Commit| commit.metadata.len() > MAX_STRING_BYTES || commit.progress.0.len() > MAX_ORIGINS;
    if update.version != VERSION || update.commits.len() > MAX_PARTITIONS || update.commits.iter().any(is_large) {
        return Err(invalid(format!("they are too large, or not of version {VERSION}")));
    }
    let cx = context(shared, caller.clone(), &topic, &update)?;
    let topic = cx.topic_name(topic.as_str())?;
    cx.client
        .session
        .authorize(&Access::Produce { topic: topic.clone(), initial_subscription: None, is_replicator: true })
        .await?;
    check_group_id(&cx, &update.group, Operation::Read).await?;
    let log = shared.areas.groups.log_of(shared, &cx.client.metadata_namespace, &update.group).await?;
    let [role, original] = [caller.roles(), caller.original_roles()].map(|role| role.map(str::to_owned));
    ask(
        shared,
        &log,
        PeerRequest::Receive { topic: topic.to_string(), role, original, address: caller.address(), update },
    )
    .await
}

/// Returns the context of a client that has logged in to the group's tenant.
fn context(shared: &Arc<Shared>, caller: Caller, topic: &TopicName, update: &Update) -> Result<Cx, Refusal> {
    let namespace = match &update.tenant {
        None => None,
        Some(_) if !shared.settings.has_metadata_per_tenant => {
            return Err(invalid("tenants have no groups of their own here"));
        }
        Some(tenant) if tenant == topic.tenant() => Some(topic.namespace()),
        Some(tenant) => Some(
            NamespaceName::parse(&format!("{tenant}/{}", shared.settings.namespace.local_name())).map_err(invalid)?,
        ),
    };
    let address = caller.address().unwrap_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
    let client = Arc::new(Client::new(shared, caller, address, Default::default(), namespace));
    Ok(Cx { shared: Arc::clone(shared), client, version: 0, client_id: Default::default() })
}

/// Runs on the coordinator of the group, and returns when the offsets are durable.
pub(super) async fn apply(
    shared: &Arc<Shared>,
    caller: Caller,
    name: &TopicName,
    update: Update,
) -> Result<Vec<Outcome>, Refusal> {
    let cx = context(shared, caller, name, &update)?;
    let group = Group::find(&cx, &update.group).await?;
    group.check_topic(name).await?;
    group.check_any_topic().await?;
    group.check_not_share_group(Code::GroupIdNotFound).await?;
    let is_apart = cx.group_config(group.id).await?.get(REPLICATE_OFFSETS).is_some_and(|value| value == "false");
    if is_apart || !shared.broker.config().replication.replicates_subscriptions {
        return Ok(vec![Outcome::Done; update.commits.len()]);
    }
    let Some(topic) = group.existing(name).await? else { return Ok(vec![Outcome::Later; update.commits.len()]) };
    let translations: Vec<_> = update.commits.iter().map(|commit| translate(&group, &topic, commit)).collect();
    let translated = join_all(translations).await.into_iter().map(|one| one.unwrap_or((Outcome::Later, None)));
    let (outcomes, copies): (Vec<_>, Vec<_>) = translated.unzip();
    if copies.iter().any(Option::is_some) {
        group.ask(Call::Follow(copies.into_iter().flatten().collect())).await?;
    }
    Ok(outcomes)
}

async fn translate(
    group: &Group<'_>,
    topic: &Topic,
    commit: &Commit,
) -> Result<(Outcome, Option<(Partition, StoredOffset)>), Refusal> {
    let (partition, topic_id) =
        (Partition { topic: topic.name.to_string(), index: commit.partition }, topic.id.as_u128());
    let (id, key) = (group.id.to_owned(), partition.clone());
    let (has_members, old) =
        inspect(&group.tenure, move |all| (all.has_members(&id), all.offset_of(&id, &key))).await?;
    if old.as_ref().is_some_and(|old| old.commit_ms > commit.commit_ms) {
        return Ok((Outcome::Done, None));
    }
    if has_members {
        return Ok((Outcome::Later, None));
    }
    let old = old.map(|old| old.offset).filter(|old| [0, topic_id].contains(&old.topic_id));
    let (name, from) = (topic.partition(commit.partition)?, old.and_then(|old| u64::try_from(old.offset).ok()));
    let request = PeerRequest::Translate {
        partition: name.to_string(),
        topic_id: topic.id.to_string(),
        from,
        progress: commit.progress.clone(),
    };
    let (offset, outcome) = ask(&group.cx.shared, &name, request).await?;
    let offset = Offset { offset, leader_epoch: -1, metadata: commit.metadata.clone(), topic_id };
    Ok((
        outcome,
        Some((partition, StoredOffset { offset, commit_ms: commit.commit_ms, expire_ms: None, is_copy: true })),
    ))
}
