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
mod nodes;
mod watches;

pub use ::scalable::group::{Group, GroupKind, Share};

pub(crate) use self::cursors::reads_in_order;
pub(crate) use self::groups::Groups;
pub use self::members::Member;
pub(crate) use self::nodes::{delete_nodes, topic_path as groups_path};
pub use self::watches::{ScalableTopicsWatcher, SegmentsWatcher};
