//! Makes the offsets of a group follow its topics to other clusters.
//!
//! A message has another offset in each cluster, but one name in all: the position of its original. After a commit:
//!
//! 1. The coordinator asks the owner of each partition what lies before the offset, in those names (`sending`).
//! 2. It sends that to the other cluster's REST API, which passes it to the group's coordinator there (`receiving`).
//! 3. That one asks the owner of its partition for the first message that is not included, and stores that offset.
//!
//! `translation` has the rules of steps 1 and 3, and `partitions` applies them to real logs. Nothing is written into the
//! topics, and no commit waits for any of this.

mod partitions;
mod receiving;
mod sending;
mod translation;

use std::net::SocketAddr;
use std::sync::Arc;

use authorization::Caller;
use broker::api::{BrokerError, BrokerErrorKind, TopicName};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use peers::Owner;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(super) use self::partitions::Searches;
pub(super) use self::receiving::start;
pub(super) use self::sending::follow;
use self::translation::{Origin, Progress};
use crate::nodes::SERVICE;
use crate::{Code, Refusal, Shared};

/// The group config that, if `false`, keeps a cluster from taking the group's offsets from others.
pub(crate) const REPLICATE_OFFSETS: &str = "replicate.offsets";

const VERSION: u32 = 1;

/// The most partitions of an [`Update`]. They are translated at the same time.
const MAX_PARTITIONS: usize = 32;

/// What one cluster tells another about a group and a topic. The answer has an [`Outcome`] for each commit.
#[derive(Clone, Serialize, Deserialize)]
struct Update {
    version: u32,
    /// The tenant of the group, unless that is `kafkaMetadataTenant`.
    tenant: Option<String>,
    group: String,
    commits: Vec<Commit>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Commit {
    partition: i32,
    progress: Progress,
    metadata: String,
    commit_ms: i64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Outcome {
    Done,
    /// The sender should say how far the group is in the messages of this origin.
    Needs(Origin),
    /// The offset has moved, and will move further if the commit is sent again.
    Unfinished,
    /// The group has members here, or the partition is not available.
    Later,
}

/// A request to another broker of the same cluster.
#[derive(Serialize, Deserialize)]
enum PeerRequest {
    Describe {
        partition: String,
        offset: u64,
        origins: Vec<Origin>,
        cluster: String,
    },
    Translate {
        partition: String,
        topic_id: String,
        from: Option<u64>,
        progress: Progress,
    },
    Receive {
        topic: String,
        role: Option<String>,
        original: Option<String>,
        address: Option<SocketAddr>,
        update: Update,
    },
}

/// Answers the call of another broker, if it is about replicated offsets.
pub(crate) async fn answer_broker(shared: &Arc<Shared>, request: &[u8]) -> Option<Bytes> {
    let answer = serve(shared, serde_json::from_slice(request).ok()?).await;
    Some(json!(answer.map_err(|refusal| (refusal.code(), refusal.message))).to_string().into())
}

/// Has the owner of a topic serve a request.
async fn ask<T: DeserializeOwned>(shared: &Arc<Shared>, topic: &TopicName, request: PeerRequest) -> Result<T, Refusal> {
    let answer = match shared.nodes.peers.as_ref().zip(Owner::other(&shared.broker.lookup(topic).await?)) {
        None => serve(shared, request).await?,
        Some((peers, owner)) => {
            let answer = peers.call(&SERVICE, &owner, json!(request).to_string().as_bytes()).await;
            let answer: Result<Value, (i16, String)> =
                serde_json::from_slice(&answer.map_err(BrokerError::from)?).map_err(invalid)?;
            answer.map_err(|(code, why)| {
                Refusal::new(Code::try_from_code(code).unwrap_or(Code::UnknownServerError), why)
            })?
        }
    };
    serde_json::from_value(answer).map_err(invalid)
}

fn serve(shared: &Arc<Shared>, request: PeerRequest) -> BoxFuture<'_, Result<Value, Refusal>> {
    let parse = |name: &str| TopicName::parse(name).map_err(invalid);
    Box::pin(async move {
        Ok(match request {
            PeerRequest::Describe { partition, offset, origins, cluster } => {
                json!(partitions::describe(shared, &parse(&partition)?, offset, origins, &cluster).await?)
            }
            PeerRequest::Translate { partition, topic_id, from, progress } => {
                json!(partitions::translate(shared, &parse(&partition)?, topic_id, from, &progress).await?)
            }
            PeerRequest::Receive { topic, role, original, address, update } => {
                let caller = Caller::new(role.map(Arc::from), original.map(Arc::from), address);
                json!(receiving::apply(shared, caller, &parse(&topic)?, update).await?)
            }
        })
    })
}

fn invalid(why: impl std::fmt::Display) -> Refusal {
    Refusal::new(Code::InvalidRequest, format!("invalid offsets: {why}"))
}

fn unavailable(why: impl ToString) -> Refusal {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, why.to_string()).into()
}
