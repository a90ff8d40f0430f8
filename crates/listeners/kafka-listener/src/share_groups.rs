//! Share groups (KIP-932). A share group is the Shared subscription with the group's name on each partition.
//!
//! The subscription is the only durable state: it holds the acknowledgements, and how often each record has failed.
//! Members and their locks are in memory, so after a partition has moved its unacknowledged records are available at once.
//!
//! | Module | Contents |
//! |---|---|
//! | `window` | locks and delivery counts of one partition (state machine) |
//! | `partition` | the consumer that fills a window and reports its progress |
//! | `session` | ShareFetch and ShareAcknowledge |
//! | `versions` | the versions of requests that the library lacks |
//! | `reading` | the record batches for acquired offsets |
//! | `membership` | the members of a group and their epochs (state machine) |
//! | `coordinator` | heartbeats, and describing, listing and deleting groups |
//! | `stored_topics` | the topics of a group, for a coordinator that has not seen its members |
//! | `offsets` | the requests about the start offsets of a group |
//! | `start` | the start offset and the lag on one partition, at its owner |
//! | `subscriptions` | deleting the subscriptions of a group |
//! | `config`, `offset_reset` | the group configs |

mod config;
mod coordinator;
mod membership;
mod offset_reset;
mod offsets;
mod partition;
mod reading;
mod session;
pub(crate) mod start;
mod stored_topics;
mod subscriptions;
mod versions;
mod window;

use broker::api::NamespaceName;
use kafka_protocol::messages::ApiKey;
use kafka_protocol::protocol::StrBytes;

pub(crate) use self::coordinator::{delete, exists, list};
pub(crate) use self::offset_reset::OffsetReset;
pub(crate) use self::versions::fuzz_requests;
use crate::{Api, Area, Code, Refusal, Settings, api};

/// The longest id of a group or a member, in bytes.
const MAX_ID_BYTES: usize = 255;

/// The most topics of a member, and of a group.
const MAX_TOPICS: usize = 1000;

/// The share groups that this broker coordinates, and the partitions that it serves to share groups.
#[derive(Default)]
pub(crate) struct ShareGroups {
    groups: coordinator::Directory,
    partitions: partition::SharePartitions,
}

impl Area for ShareGroups {
    type Connection = session::SessionSlot;

    const APIS: &'static [Api] = &[
        api!(ShareGroupHeartbeat, 1..=1, coordinator::heartbeat),
        api!(ShareGroupDescribe, 1..=1, coordinator::describe),
        Api::raw(ApiKey::DescribeShareGroupOffsets, 0..=1, offsets::serve_describe),
        api!(AlterShareGroupOffsets, 0..=0, offsets::alter),
        api!(DeleteShareGroupOffsets, 0..=0, offsets::delete),
        Api::raw(ApiKey::ShareFetch, 1..=2, session::serve_fetch),
        Api::raw(ApiKey::ShareAcknowledge, 1..=2, session::serve_acknowledge),
    ];

    const FEATURES: &'static [(&'static str, i16)] = &[("share.version", 1)];

    fn new(_settings: &Settings) -> Self {
        Self::default()
    }
}

impl ShareGroups {
    /// Drops the groups of a metadata namespace whose coordinators have stopped.
    pub(crate) fn forget_ended(&self, namespace: &NamespaceName) {
        self.groups.forget_ended(namespace);
    }
}

/// Fails unless `id` can be the id of a group or a member. `what` is `group` or `member`.
fn check_id(what: &str, id: &str) -> Result<(), Refusal> {
    if id.is_empty() || id.len() > MAX_ID_BYTES {
        return Err(Refusal::new(
            Code::InvalidRequest,
            format!("a {what} id must have from 1 to {MAX_ID_BYTES} bytes"),
        ));
    }
    Ok(())
}

/// Returns the error code and the error message with which a response reports `result`.
fn outcome<T>(result: &Result<T, Refusal>) -> (i16, Option<StrBytes>) {
    result.as_ref().err().map_or((0, None), |refusal| (refusal.code(), refusal.text()))
}
