//! Lets users name the topics of MQTT and AMQP as they know them.

use std::convert::Infallible;

use pulsar_proto::topic_name::encode_form;

/// Encodes the slashes that Pulsar's short names cannot have: `plant/1` is `plant%2F1`, also after a namespace.
///
/// A name that is valid in Pulsar, such as `tenant/namespace/name`, stays as it is.
pub fn stored_topic_name(typed: &str) -> String {
    match *typed.splitn(3, '/').collect::<Vec<_>>() {
        _ if typed.contains("://") => typed.to_owned(),
        [_, _] => encode_form(typed),
        [tenant, namespace, local] if local.contains('/') => format!("{tenant}/{namespace}/{}", encode_form(local)),
        _ => typed.to_owned(),
    }
}

/// The value parser of an argument that names a topic.
pub(crate) fn parse(typed: &str) -> Result<String, Infallible> {
    Ok(stored_topic_name(typed))
}
