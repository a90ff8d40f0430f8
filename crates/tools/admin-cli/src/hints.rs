//! Suggests the next step after a failure or a partial success, as a `hulse` command where there is one.
//!
//! Servers word their errors differently, and Pulsar answers "not found" for a partitioned topic. So the cause is
//! established with a few read-only requests instead of being guessed from the text, where that is possible.

use cli_tools::shell_word;
use http_client::{RequestError, StatusCode};
use pulsar_proto::TopicName;

use crate::command_line::Invocation;
use crate::failure::Failure;
use crate::request::Request;
use crate::server::{Server, is_missing};

/// The verbs of `topics` for a topic without partitions, each with its counterpart for a partitioned topic.
const COUNTERPARTS: [(&str, &str); 5] = [
    ("stats", "partitioned-stats"),
    ("stats-internal", "partitioned-stats-internal"),
    ("delete", "delete-partitioned-topic"),
    ("terminate", "partitioned-terminate"),
    ("lookup", "partitioned-lookup"),
];

/// Returns a sentence that tells the user what to do about `failure`, if anything is known.
pub(crate) async fn next_step(invocation: &Invocation, failure: &Failure, server: &mut impl Server) -> Option<String> {
    match (for_any_request(failure), failure) {
        (Some(text), _) => Some(text.to_owned()),
        (None, Failure::Refused { status, reason }) => refusal_hint(invocation, *status, reason, server).await,
        (None, _) => None,
    }
}

/// Returns what a verb has left undone although it has succeeded.
pub(crate) async fn after_success(invocation: &Invocation, server: &mut impl Server) -> Option<String> {
    if (invocation.group, invocation.verb.names[0].as_str()) != ("revocations", "revoke-role") {
        return None;
    }
    let role = shell_word(invocation.text("role"));
    let user = match server.request(Request::get(invocation.path("/users/{role}"))).await {
        Ok(reply) => reply.json().ok()?,
        Err(failure) if is_missing(&failure) => return None,
        Err(_) => {
            return Some(format!("warning: a password is not revoked. Check with `hulse admin users get {role}`."));
        }
    };
    let passwords = user["passwords"].as_array().filter(|passwords| !passwords.is_empty())?;
    let removals = passwords.iter().map(|one| format!("\nhulse admin users remove-password {role} {}", one["id"]));
    Some(format!(
        "warning: only tokens are revoked, and the user {role} can still log in with a password. To revoke that too, \
         run:{}",
        String::from_iter(removals)
    ))
}

/// Says which topic a verb creates, if its name can be misread.
pub(crate) fn note_on_new_topic(invocation: &Invocation) -> Option<String> {
    let typed = invocation.short_topics.get("topic").or(invocation.short_topics.get("persistent"))?;
    cli_tools::topic_name_note(typed, invocation.home.as_ref())
        .filter(|_| invocation.verb.names[0].starts_with("create"))
}

/// Returns the advice that does not depend on what was requested.
pub(crate) fn for_any_request(failure: &Failure) -> Option<&'static str> {
    let text = match failure {
        Failure::Request(RequestError::Connect { .. }) => {
            "Start a server with `hulse standalone`, or name another with --admin-url http://HOST:8080."
        }
        Failure::Request(RequestError::Handshake { source, .. }) => tls_hint(&source.to_string()),
        Failure::Request(RequestError::Http { .. }) => {
            "The admin API usually uses port 8080, not 6650. A TLS port, usually 8443, needs an https:// address."
        }
        Failure::Request(RequestError::Timeout { .. }) => {
            "The request may still take effect. To wait longer, use --request-timeout SECONDS."
        }
        Failure::Refused { reason, .. } if reason.contains("Invalid cluster id") => {
            "Register the cluster first, with `hulse admin clusters create`."
        }
        Failure::Refused { status: StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, .. } => {
            "Use the credentials of a role that may do this: `hulse admin --auth-plugin token --auth-params file:///PATH …`."
        }
        _ => return None,
    };
    Some(text)
}

/// `reason` is the message of the TLS library.
fn tls_hint(reason: &str) -> &'static str {
    if reason.contains("not valid for name") {
        "Use a host name that is in the server's certificate, or skip the check with --tls-enable-hostname-verification=false."
    } else if reason.contains("UnknownIssuer") || reason.contains("CaUsedAsEndEntity") {
        "Name the CA's certificate, or the server's own if it is self-signed, with --tls-trust-cert-path FILE."
    } else if reason.contains("invalid peer certificate") {
        "Check the server's certificate, and the file that --tls-trust-cert-path names."
    } else {
        "Is this the TLS port, usually 8443? A plaintext port, usually 8080, needs an http:// address."
    }
}

async fn refusal_hint(
    invocation: &Invocation,
    status: StatusCode,
    reason: &str,
    server: &mut impl Server,
) -> Option<String> {
    let reason = reason.to_lowercase();
    let topic = invocation.topic().ok().or_else(|| invocation.named(invocation.values.get("topics")?.as_str()?).ok());
    let namespace = topic.as_ref().map_or(invocation.text("namespace"), TopicName::namespace_str);
    let is_missing = status == StatusCode::NOT_FOUND;
    if is_missing && let Some(hint) = missing_parent(invocation, namespace, server).await {
        return Some(hint);
    }
    if let Some(topic) = &topic
        && (is_missing || reason.contains("partition"))
        && let Some(hint) = partition_hint(invocation, topic, &reason, server).await
    {
        return Some(hint);
    }
    let list = |what: &str, command: &str, name: &str| {
        Some(format!("To list the {what}, run `hulse admin {command} {}`.", shell_word(name)))
    };
    match &topic {
        Some(_) if is_missing && reason.contains("names a scalable topic") => None,
        Some(topic) if is_missing && reason.contains("subscription") => {
            list("subscriptions", "topics subscriptions", topic.as_str())
        }
        Some(_) if is_missing && reason.contains("topic") => list("topics", "topics list", namespace),
        Some(topic) if reason.contains("has active") => {
            let has_force = invocation.verb.options.iter().any(|option| option.key() == "force");
            let force = if has_force { " To disconnect them, add --force." } else { "" };
            Some(list("connected clients", "topics stats", topic.as_str())? + force)
        }
        None if reason.contains("has active namespaces") => {
            list("namespaces that must be deleted first", "namespaces list", invocation.text("tenant"))
        }
        None if reason.contains("non empty") => {
            let classic = list("topics that must be deleted first", "topics list", namespace)?;
            let scalable = server.request(Request::get(format!("/admin/v2/scalable/{namespace}"))).await;
            if scalable.is_ok_and(|reply| reply.json().is_ok_and(|names| names.get(0).is_some())) {
                return Some(format!("{classic} {}", list("scalable ones", "scalable-topics list", namespace)?));
            }
            Some(classic)
        }
        None if reason.contains("cluster") && reason.contains("not exist") => list("clusters", "clusters", "list"),
        None if is_missing && reason.contains("tenant") => list("tenants", "tenants", "list"),
        _ => None,
    }
}

/// Finds out whether the namespace or its tenant is what is missing.
async fn missing_parent(invocation: &Invocation, namespace: &str, server: &mut impl Server) -> Option<String> {
    // Legacy names, which include a cluster, have other paths.
    let (tenant, _) = namespace.split_once('/').filter(|(_, rest)| !rest.contains('/'))?;
    let mut lacks =
        async |path: String| server.request(Request::get(path)).await.is_err_and(|error| is_missing(&error));
    if !lacks(format!("/admin/v2/namespaces/{namespace}")).await {
        return None;
    }
    if lacks(format!("/admin/v2/tenants/{tenant}")).await {
        return Some(format!("The tenant does not exist. To create it, run `hulse admin tenants create {tenant}`."));
    }
    Some(match invocation.verb.names[0].starts_with("delete") {
        true => format!("To list the namespaces, run `hulse admin namespaces list {tenant}`."),
        false => {
            format!("The namespace does not exist. To create it, run `hulse admin namespaces create {namespace}`.")
        }
    })
}

/// Finds out whether the verb is meant for a partitioned topic and the topic is not one, or the other way round.
async fn partition_hint(
    invocation: &Invocation,
    topic: &TopicName,
    reason: &str,
    server: &mut impl Server,
) -> Option<String> {
    let version = if topic.cluster().is_some() { "/admin" } else { "/admin/v2" };
    let metadata = server.request(Request::get(format!("{version}/{}/partitions", topic.rest_path()))).await.ok()?;
    let partitions = metadata.json().ok()?["partitions"].as_u64()?;
    let verb = if invocation.group == "topics" { invocation.verb.names[0].as_str() } else { "" };
    let name = shell_word(topic.as_str());
    if partitions == 0 {
        let (plain, _) = COUNTERPARTS.iter().find(|(_, partitioned)| *partitioned == verb)?;
        return Some(format!("The topic is not partitioned. Run `hulse admin topics {plain} {name}`."));
    }
    match COUNTERPARTS.iter().find(|(plain, _)| *plain == verb) {
        Some((_, partitioned)) => {
            Some(format!("The topic is partitioned. Run `hulse admin topics {partitioned} {name}`."))
        }
        None if reason.contains("partitioned topic") && !verb.contains("partition") => Some(format!(
            "The topic is partitioned. Name one of its {partitions} partitions, such as {}.",
            shell_word(topic.partition(0).as_str())
        )),
        None => None,
    }
}
