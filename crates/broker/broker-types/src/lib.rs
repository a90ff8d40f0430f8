//! What all rooms of a broker talk in: errors, settings, values.
//!
//! Lives here: [`BrokerError`], the settings ([`BrokerConfig`]), limits that topics share, namespaces with their bundles, schemas
//! as values. Must never know: who stores, serves or asks for them.

mod bundle_host;
mod bundles;
mod config;
mod error;
mod in_force;
mod limits;
mod namespace;
mod schema;
mod system_topics;
mod time_text;

pub use self::bundle_host::{BackgroundFuture, BundleHost};
pub use self::bundles::{Bundle, Bundles};
pub use self::config::{
    BrokerConfig, DeduplicationConfig, DelayLimits, InactiveMode, InactiveTopics, Listener, TopicCompaction, TopicType,
    TransactionsConfig,
};
pub use self::error::{BrokerError, BrokerErrorKind, WebAddress, topic_not_found};
pub use self::in_force::InForce;
pub use self::limits::{RatesConfig, SharedLimits, since_start};
pub use self::namespace::Namespace;
pub use self::schema::{Schema, SchemaCompatibility, SchemaPlace, SchemaType, SchemaVersion};
pub use self::system_topics::{is_coordinator, is_coordinator_log, is_pending_ack_log, is_system};
pub use self::time_text::{iso, iso_opt, parse_iso};

/// What is published over REST has it before its producer's name. Deduplication leaves such messages alone: each request is a producer of
/// its own, and would crowd out those that come back, or speak for one of its name.
pub const REST_PRODUCER: &str = "__rest-";
