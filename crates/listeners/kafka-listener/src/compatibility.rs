//! What this listener would answer to the topics, configs, ACLs and quotas of a Kafka cluster, for a check before a
//! move. An error is the message that a client would get. No I/O.

use broker::api::NamespaceName;
use kafka_protocol::messages::alter_client_quotas_request::EntryData;
use kafka_protocol::messages::create_acls_request::AclCreation;

use crate::names::{self, Namespaces};
use crate::topic_config::{self, Configs, TOPIC_CONFIGS};
use crate::{Refusal, admin, quotas};

/// The check logs in to the cluster with it.
pub use authentication::scram::Hash as ScramHash;

/// What becomes of a valid topic config.
#[derive(Debug, PartialEq, Eq)]
pub enum ConfigEffect {
    /// It applies. A topic without it behaves as with `default`, unless Pulsar's keys or policies replace that.
    Applied { default: &'static str },
    /// It is only stored and returned, for this reason.
    Stored { why: &'static str },
}

/// Fails unless a client may create a topic of this name.
pub fn check_topic_name(name: &str) -> Result<(), String> {
    let namespace = NamespaceName::parse("public/default").expect("the name is valid");
    let topic = names::to_pulsar(name, Namespaces { default: &namespace, metadata: &namespace });
    topic.and_then(|topic| names::check_creatable(&topic)).map_err(message)
}

/// Fails if a topic cannot have this config.
pub fn check_topic_config(name: &str, value: &str) -> Result<ConfigEffect, String> {
    topic_config::set(&mut Configs::new(), TOPIC_CONFIGS, name, Some(value)).map_err(message)?;
    let default = topic_config::definition(TOPIC_CONFIGS, name).map_err(message)?.default;
    Ok(topic_config::no_effect_reason(name)
        .map_or(ConfigEffect::Applied { default }, |why| ConfigEffect::Stored { why }))
}

/// Fails if not even a superuser can create this ACL.
pub fn check_acl(acl: &AclCreation) -> Result<(), String> {
    admin::check_acl(acl).map_err(message)
}

/// Fails if not even a superuser can set this quota.
pub fn check_quota(quota: &EntryData) -> Result<(), String> {
    quotas::check_change(quota).map_err(message)
}

fn message(refusal: Refusal) -> String {
    refusal.message
}
