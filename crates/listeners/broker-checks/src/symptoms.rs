//! Words the [symptoms](broker::symptoms) of a broker as conditions, each with its last error and the cure for that.

use broker::BrokerErrorKind;
use broker::symptoms::{Obstacle, Operation, Subject, Symptom};
use conditions::{Findings, Origin, list, roughly};

pub(crate) fn judge(found: &mut Findings, broker: &str, symptom: &Symptom) {
    let (condition, what) = match symptom.operation {
        Operation::CountPartitions | Operation::Lookup => (&list::OPENINGS_FAILING, "has been unable to look up"),
        Operation::OpenReader => (&list::OPENINGS_FAILING, "has been unable to open consumers of"),
        Operation::StartCoordinator => (&list::OPENINGS_FAILING, "has been unable to load the state in"),
        Operation::Forward => (&list::OPENINGS_FAILING, "has been unable to forward requests to"),
        Operation::OpenProducer => (&list::PUBLISHES_FAILING, "has been unable to open producers of"),
        Operation::Publish => (&list::PUBLISHES_FAILING, "has confirmed no publish to"),
        Operation::Dispatch | Operation::Fetch => (&list::DELIVERY_STALLED, "has delivered nothing to"),
    };
    let origin = match symptom.obstacle {
        None | Some(Obstacle::Error { .. } | Obstacle::Unreadable { skipping: None, .. }) => Origin::Cluster,
        Some(Obstacle::Limit { .. }) => Origin::Limit,
        Some(Obstacle::Transaction(_) | Obstacle::Unreadable { skipping: Some(_), .. }) => Origin::Topic,
    };
    let (subject, mut labels) = match &symptom.subject {
        Subject::Namespace(name) => (format!("the topics in {name}"), vec![("namespace", name.as_str())]),
        Subject::Topic(name) => (name.clone(), vec![("topic", name.as_str())]),
        Subject::Subscription { topic, name } => {
            (format!("{name} on {topic}"), vec![("topic", topic.as_str()), ("subscription", name.as_str())])
        }
        Subject::Offset { topic, offset } => {
            (format!("the readers at offset {offset} of {topic}"), vec![("topic", topic.as_str())])
        }
        Subject::Broker(id) => (format!("the broker {id}"), vec![("peer", id.as_str())]),
    };
    labels.extend([("broker", broker), origin.label()]);
    if let Some(case) = found.judge(condition, symptom.duration.as_secs_f64(), &labels) {
        case.cause = format!("{broker} {what} {subject} for {}: {}", roughly(symptom.duration), reason(symptom));
        case.cure = cure(symptom);
    }
}

fn reason(symptom: &Symptom) -> String {
    match &symptom.obstacle {
        None => "there is no error, but no result either".to_owned(),
        Some(Obstacle::Error { message, .. } | Obstacle::Limit { message } | Obstacle::Unreadable { message, .. }) => {
            message.clone()
        }
        Some(Obstacle::Transaction(Some(id))) => format!("the transaction {id} is open"),
        Some(Obstacle::Transaction(None)) => "the outcome of a transaction is not known".to_owned(),
    }
}

fn cure(symptom: &Symptom) -> String {
    let cure = match &symptom.obstacle {
        _ if symptom.operation == Operation::Forward => "Check that the other broker runs, and the network to it.",
        None => {
            "Check that the metadata store, the bookies' disks and tiered storage answer. If they do, unload the topic."
        }
        Some(Obstacle::Error { kind: BrokerErrorKind::Metadata, .. }) => {
            "Check the metadata store. If the error names a damaged node or entry, restore that from a backup, or delete \
             what it belongs to."
        }
        Some(Obstacle::Error { kind: BrokerErrorKind::Persistence, .. }) => {
            "Bring back the bookies that are down or full. If the error asks for more bookies than there are, lower the \
             persistence policy."
        }
        Some(Obstacle::Error { kind: BrokerErrorKind::TooManyRequests, .. }) => {
            "Find the clients that send so many requests, or raise `maxConcurrentLookupRequest`."
        }
        Some(Obstacle::Error { .. }) => "Remove the cause that the error names. Clients then succeed by themselves.",
        Some(Obstacle::Limit { .. }) => "Drain the backlog, or raise the quota or the limit that the error names.",
        Some(Obstacle::Unreadable { skipping: None, .. }) => {
            "Bring back the bookies or the tiered storage that have these entries. If they are lost, move the consumer past \
             them."
        }
        Some(Obstacle::Unreadable { skipping: Some(skipping), .. }) => {
            return format!(
                "Bring back the bookies that have this entry. If it is lost for good, {skipping}. \
                 `autoSkipNonRecoverableData=true` skips all that is lost."
            );
        }
        Some(Obstacle::Transaction(Some(id))) => {
            return format!(
                "Wait for its end or its timeout, because an abort discards its messages. If its client is dead, run `hulse admin transactions \
                 abort-transaction -m {} -l {}`. If that is a Kafka client, fence it with `fenceProducers` instead.",
                id.coordinator as i64, id.sequence as i64
            );
        }
        Some(Obstacle::Transaction(None)) => {
            "Bring back the bookies of the topic. The broker's log names what it cannot read."
        }
    };
    cure.to_owned()
}
