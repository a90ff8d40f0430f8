//! What V5 clients follow: the layout of any topic, the scalable topics of a namespace, and their consumer groups.
//!
//! A group does not live in the topic's controller, because a client behind a proxy joins it at any broker, and a classic
//! topic has no controller. Its members are nodes of the metadata store, and each broker with a member derives the
//! assignment from them. While two brokers disagree, a segment's subscription still gives each key to one consumer.
//!
//! The decisions are in `scalable::group`, and the tests in `tests/e2e/clusters/test_streams.py`.

mod cursors;
mod groups;
mod members;
mod watches;

use std::sync::Arc;

use broker_types::BrokerConfig;
use tenancy::Tenancy;
use tenant_budget::TenantBudget;

use self::groups::Groups;
use crate::dynamic_settings::Settings;
use crate::parts::Resources;
use crate::scalable::{ScalableTopics, SegmentHost};
use crate::shards::Shards;
use crate::topic_policies::FollowedNamespaces;

pub use ::scalable::group::{Group, GroupKind, Presence, Share};

pub(crate) use self::cursors::reads_in_order;
pub use self::members::Member;
pub use self::watches::{ScalableTopicsWatcher, SegmentsWatcher};

/// The part of a broker that serves the watches and consumer groups of V5 clients.
pub struct Streams {
    groups: Groups,
    config: Arc<BrokerConfig>,
    settings: Arc<Settings>,
    tenancy: Arc<Tenancy>,
    shards: Arc<Shards>,
    memory: TenantBudget,
    followed: Arc<FollowedNamespaces>,
    scalable: Arc<ScalableTopics>,
    host: Arc<dyn SegmentHost>,
}

impl Streams {
    pub(crate) fn new(
        resources: &Resources,
        followed: &Arc<FollowedNamespaces>,
        scalable: &Arc<ScalableTopics>,
        host: &Arc<dyn SegmentHost>,
    ) -> Arc<Self> {
        Arc::new(Self {
            groups: Groups::default(),
            config: resources.config.clone(),
            settings: resources.settings.clone(),
            tenancy: resources.tenancy.clone(),
            shards: resources.shards.clone(),
            memory: resources.memory.clone(),
            followed: followed.clone(),
            scalable: scalable.clone(),
            host: host.clone(),
        })
    }
}
