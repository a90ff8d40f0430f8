//! Lets users name the topics of MQTT and AMQP as they know them.

use std::convert::Infallible;

use pulsar_proto::topic_name::encode_form;

use crate::terminal::{escape_value, print_error};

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

/// Says which topic a name with one slash is. Its author may have meant a tenant, and forgotten the namespace.
pub fn topic_name_note(typed: &str) -> Option<String> {
    let (first, second) = typed.split_once('/').filter(|(_, second)| !second.contains('/'))?;
    let stored = stored_topic_name(typed);
    let note = format!(
        "`{typed}` means the topic public/default/{stored}, as in MQTT and AMQP. Write {stored} if you mean that, or \
         {first}/NAMESPACE/{second} for a topic of the tenant `{first}`."
    );
    Some(escape_value(&note).into_owned())
}

/// Like [`stored_topic_name`], and prints the [`topic_name_note`].
pub(crate) fn with_note(typed: &str) -> String {
    if let Some(note) = topic_name_note(typed) {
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
    use super::topic_name_note;

    #[test]
    fn only_a_name_with_one_slash_needs_a_note() {
        let note = topic_name_note("shop/placed").unwrap();
        assert!(note.contains("public/default/shop%2Fplaced") && note.contains("shop/NAMESPACE/placed"), "{note}");
        for typed in ["placed", "shop%2Fplaced", "shop/orders/placed", "public/default/a/b", "persistent://a/b/c"] {
            assert_eq!(topic_name_note(typed), None, "{typed}");
        }
    }
}
