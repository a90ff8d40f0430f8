//! Lets users name topics as their applications do: those of MQTT and AMQP with slashes, and all without their home.

use std::convert::Infallible;

use pulsar_proto::topic_name::{NameError, encode_form};
use pulsar_proto::{NamespaceName, TopicName};

use crate::terminal::{escape_value, print_error};

/// Returns the topic that a user has named. A short name is in the user's home, or else in `public/default`.
///
/// # Errors
/// The name is not valid.
pub fn topic_in_home(typed: &str, home: Option<&NamespaceName>) -> Result<TopicName, NameError> {
    let stored = stored_topic_name(typed);
    match home.filter(|_| is_short_name(typed)) {
        Some(home) => TopicName::parse(&format!("{home}/{stored}")),
        None => TopicName::parse(&stored),
    }
}

/// Returns whether a name has no namespace, so that its topic depends on the user's home.
pub fn is_short_name(typed: &str) -> bool {
    !stored_topic_name(typed).contains('/')
}

/// Encodes the slashes that Pulsar's short names cannot have: `plant/1` is `plant%2F1`, also after a namespace.
///
/// A name that is valid in Pulsar, such as `tenant/namespace/name`, stays as it is.
fn stored_topic_name(typed: &str) -> String {
    match *typed.splitn(3, '/').collect::<Vec<_>>() {
        _ if typed.contains("://") => typed.to_owned(),
        [_, _] => encode_form(typed),
        [tenant, namespace, local] if local.contains('/') => format!("{tenant}/{namespace}/{}", encode_form(local)),
        _ => typed.to_owned(),
    }
}

/// Says which topic a name with one slash is. Its author may have meant a tenant, and forgotten the namespace.
pub fn topic_name_note(typed: &str, home: Option<&NamespaceName>) -> Option<String> {
    let (first, second) = typed.split_once('/').filter(|(_, second)| !second.contains('/'))?;
    let stored = stored_topic_name(typed);
    let namespace = home.map_or("public/default", NamespaceName::as_str);
    let note = format!(
        "`{typed}` means the topic {namespace}/{stored}, as in MQTT and AMQP. Write {stored} if you mean that, or \
         {first}/NAMESPACE/{second} for a topic of the tenant `{first}`."
    );
    Some(escape_value(&note).into_owned())
}

/// Like [`stored_topic_name`], and prints the [`topic_name_note`].
pub(crate) fn with_note(typed: &str) -> String {
    if let Some(note) = topic_name_note(typed, None) {
        print_error(&format!("note: {note}"));
    }
    stored_topic_name(typed)
}

/// The value parser of an argument that names a topic.
pub(crate) fn parse(typed: &str) -> Result<String, Infallible> {
    Ok(with_note(typed))
}

#[cfg(test)]
mod tests {
    use super::{topic_in_home, topic_name_note};

    #[test]
    fn only_a_short_name_is_in_the_home() {
        let home = "red/n".parse().unwrap();
        for (typed, home, expected) in [
            ("orders", None, "public/default/orders"),
            ("orders", Some(&home), "red/n/orders"),
            ("plant/1", Some(&home), "red/n/plant%2F1"),
            ("public/default/orders", Some(&home), "public/default/orders"),
            ("persistent://blue/n/orders", Some(&home), "blue/n/orders"),
        ] {
            assert_eq!(topic_in_home(typed, home).unwrap().as_str(), format!("persistent://{expected}"));
        }
    }

    #[test]
    fn only_a_name_with_one_slash_needs_a_note() {
        let note = topic_name_note("shop/placed", None).unwrap();
        assert!(note.contains("public/default/shop%2Fplaced") && note.contains("shop/NAMESPACE/placed"), "{note}");
        for typed in ["placed", "shop%2Fplaced", "shop/orders/placed", "public/default/a/b", "persistent://a/b/c"] {
            assert_eq!(topic_name_note(typed, None), None, "{typed}");
        }
    }
}
