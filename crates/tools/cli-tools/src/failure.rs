//! The tools' error type. An error is printed as one line, followed by a hint on how to fix it.

use std::io::ErrorKind;
use std::process::ExitCode;

use authentication::signing::BadKey;
use client::schema::SchemaError;
use client::{ConnectError, DeadLetterError, OpenError, ReceiveError, RequestError, SendError, TransactionError};
use pulsar_proto::TopicName;
use pulsar_proto::proto::ServerError;
use thiserror::Error as ThisError;

use crate::chain;
use crate::connection_args::ClusterError;
use crate::contexts::ContextError;
use crate::terminal::{print_error, shell_word};

/// The reason why a tool failed.
#[derive(Debug, ThisError)]
pub(crate) enum Failure {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Context(#[from] ContextError),
    #[error(transparent)]
    Key(#[from] BadKey),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("cannot send a message")]
    Send(#[from] SendError),
    #[error("cannot receive a message")]
    Receive(#[from] ReceiveError),
    #[error("cannot seek")]
    Seek(#[source] RequestError),
    #[error("cannot decode a message")]
    Decode(#[from] SchemaError),
    #[error(transparent)]
    DeadLetter(#[from] DeadLetterError),
    #[error(transparent)]
    Transaction(#[from] TransactionError),
    #[error("cannot {doing} {path}")]
    File { doing: &'static str, path: String, source: std::io::Error },
    /// The arguments are invalid. The text describes the expected usage.
    #[error("{0}")]
    Usage(String),
    /// The run started but did not complete.
    #[error("{0}")]
    Run(String),
    #[error("cannot start")]
    Start(#[source] std::io::Error),
}

impl Failure {
    /// Formats the error with its causes and, if there is one, a hint on how to fix it.
    pub(crate) fn explain(&self) -> String {
        let mut text = chain(self);
        if let Some(hint) = hint_for(self) {
            text.push('\n');
            text.push_str(&hint);
        }
        text
    }
}

/// Converts the result of `hulse COMMAND` to its exit code, and prints a failure.
pub(crate) fn exit_code(command: &str, result: Result<(), Failure>) -> ExitCode {
    let Err(failure) = result else { return ExitCode::SUCCESS };
    print_error(&format!("hulse {command}: {}", failure.explain()));
    ExitCode::FAILURE
}

fn hint_for(failure: &Failure) -> Option<String> {
    let open = match failure {
        Failure::Open(open) => open,
        Failure::Send(SendError::Ended(open)) | Failure::Receive(ReceiveError::Ended(open)) => open,
        Failure::Send(SendError::TooLarge { .. }) => {
            return Some("Send it in smaller pieces, or raise maxMessageSize of the server. `hulse publish` and `hulse client produce` can split it with --chunking.".to_owned());
        }
        _ => return None,
    };
    let OpenError::Request { source, topic, .. } = open else { return None };
    match source {
        RequestError::Connect(ConnectError::Connect { source, .. }) => {
            let other_address = "specify another address with -u pulsar://HOST:6650.";
            Some(match source.kind() {
                ErrorKind::ConnectionRefused => {
                    format!(
                        "Nothing is listening at that address. Start a server, for example with `hulse standalone`, or {other_address}"
                    )
                }
                _ => format!("If the address is wrong, {other_address}"),
            })
        }
        RequestError::Connect(ConnectError::Handshake { .. } | ConnectError::Timeout { .. }) => Some(
            "The binary protocol usually uses port 6650, not the HTTP port. A TLS port, usually 6651, needs a pulsar+ssl:// address."
                .to_owned(),
        ),
        RequestError::Connect(ConnectError::Tls { source, .. }) => Some(tls_hint(&source.to_string())),
        RequestError::Refused { code, message } | RequestError::Connect(ConnectError::Refused { code, message, .. }) => {
            server_error_hint(*code, &message.to_lowercase(), topic)
        }
        _ => None,
    }
}

/// Returns the hint for a TLS error. `reason` is the message of the TLS library.
fn tls_hint(reason: &str) -> String {
    let text = if reason.contains("UnknownIssuer") || reason.contains("CaUsedAsEndEntity") {
        "Specify the PEM file with the CA certificate that signed the server's certificate, or with that certificate if it is self-signed: --trust-cert-file FILE, or tlsTrustCertsFilePath in client.conf."
    } else if reason.contains("not valid for name") {
        "Use a host name that is in the server's certificate, or disable the check with --tls-enable-hostname-verification=false."
    } else if reason.contains("CertificateRequired") || reason.contains("certificate required") {
        "Provide a client certificate (mTLS): --auth-plugin tls --auth-params tlsCertFile:FILE,tlsKeyFile:FILE."
    } else {
        "Is this the TLS port, usually 6651? A plaintext port, usually 6650, needs a pulsar:// address."
    };
    text.to_owned()
}

/// Returns the hint for a server error. One code can have several causes that only `message` distinguishes; Hulse and
/// Pulsar use the same messages. `topic` is the requested topic or namespace.
fn server_error_hint(code: ServerError, message: &str, topic: &str) -> Option<String> {
    let name = TopicName::parse(topic).ok();
    let text = match code {
        ServerError::TopicNotFound => match name {
            Some(name) if message.contains("namespace") => {
                let namespace = name.namespace_str();
                let tenant = namespace.split('/').next().unwrap_or_default();
                format!(
                    "Create the namespace first (and its tenant, if that does not exist):\n\
                     hulse admin tenants create {tenant}\nhulse admin namespaces create {namespace}"
                )
            }
            Some(name) => format!(
                "Create the topic first:\nhulse admin topics create {}\n\
                 Or let the server create topics: allowAutoTopicCreation=true.",
                shell_word(name.as_str())
            ),
            None => return None,
        },
        ServerError::ConsumerBusy if message.contains("max consumers") => {
            "Close another consumer, or raise maxConsumersPerTopic or maxConsumersPerSubscription of the server or the namespace."
                .to_owned()
        }
        ServerError::ConsumerBusy => {
            "Another consumer is connected to this subscription. Close that consumer, choose another subscription, or use the same type (for example Shared) for both."
                .to_owned()
        }
        ServerError::ProducerBusy if message.contains("max producers") => {
            "Close another producer, or raise maxProducersPerTopic of the server or the namespace.".to_owned()
        }
        ServerError::ProducerBusy if message.contains("already connected") => {
            "Choose another name with --producer-name, or omit it so that the server assigns one.".to_owned()
        }
        ServerError::AuthenticationError => {
            "Provide credentials that the server accepts, for example a token: --auth-plugin token --auth-params file:///PATH, or authPlugin and authParams in client.conf."
                .to_owned()
        }
        ServerError::AuthorizationError => {
            "Ask the namespace's administrator for permission, or use other credentials (--auth-plugin, --auth-params)."
                .to_owned()
        }
        _ => return None,
    };
    Some(text)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::{ConnectError, OpenError, RequestError};
    use pulsar_proto::proto::ServerError;

    use super::Failure;

    #[test]
    fn errors_include_causes_and_hints() {
        let check = |source: RequestError, line: &str, hint: &str| {
            let failure: Failure = OpenError::Request { doing: "find topic", topic: "t".to_owned(), source }.into();
            let text = failure.explain();
            let (first, second) = text.split_once('\n').unwrap();
            assert_eq!(first, line);
            assert!(second.contains(hint), "{second}");
        };
        let refused = Arc::new(std::io::Error::from(std::io::ErrorKind::ConnectionRefused));
        check(
            ConnectError::Connect { address: "localhost:1".to_owned(), source: refused }.into(),
            "cannot find topic t: cannot connect to localhost:1: connection refused",
            "hulse standalone",
        );
        for (code, message, hint) in [
            (ServerError::TopicNotFound, "no such topic", "hulse admin topics create persistent://public/default/t\n"),
            (
                ServerError::TopicNotFound,
                "Namespace not found",
                "hulse admin tenants create public\nhulse admin namespaces create public/default",
            ),
            (ServerError::ProducerBusy, "Producer with name 'a' is already connected to topic 't'", "--producer-name"),
            (ServerError::ProducerBusy, "Topic 't' reached max producers limit", "maxProducersPerTopic"),
            (ServerError::ConsumerBusy, "Subscription reached max consumers limit", "maxConsumersPerSubscription"),
            (ServerError::ConsumerBusy, "Exclusive consumer is already connected", "choose another subscription"),
        ] {
            let line = format!("cannot find topic t: {message} ({code:?})");
            check(RequestError::Refused { code, message: message.to_owned() }, &line, hint);
        }
    }
}
