//! Kafka's transactions.
//!
//! The owner of a partition of `__transaction_state` coordinates the transactional ids that hash to it. The decisions
//! are in the `kafka-transactions` crate, and `machine` runs them on that log. A transaction's messages and markers are
//! Pulsar's, so Pulsar consumers see exactly the committed messages.
//!
//! The broker that stores a message or an offset first asks the coordinator for the producer's open transaction
//! (`participants`). `calls` has such requests between brokers, and `requests` has the handlers for clients.

mod calls;
mod machine;
mod participants;
mod requests;
mod views;

use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, Domain, NamespaceName, TopicName, is_system};
use broker::coordinator::Coordinators;
use kafka_protocol::protocol::StrBytes;
use kafka_transactions::{Action, Caller, Granted, Request};
use policies::acls::{Kind, Operation};
use runtime::{BackgroundJob, TaskKind};
use tokio::sync::{Notify, oneshot};

pub(crate) use self::calls::answer_broker;
use self::machine::{Command, Machine};
use self::participants::Verified;
use crate::rights::Admission;
use crate::{Api, Area, Code, Cx, FindCoordinator, Refusal, Settings, Shared, api};

pub(crate) use self::participants::{transaction_of, verify_offsets};
pub(crate) use self::requests::init_producer;
pub(crate) use self::views::list_open;

/// At level 2 (KIP-890), each transaction has its own epoch, and a write adds its partition to the transaction. The version
/// of a request tells whether its client follows these rules.
pub(crate) const FEATURE: &str = "transaction.version";

const LOG: &str = "__transaction_state";

/// FindCoordinator's key type for transactional ids.
const KEY_TYPE: i8 = 1;

/// How often the broker looks for logs that it owns and does not coordinate.
const RESUME_INTERVAL: Duration = Duration::from_secs(5);

/// The longest transactional id in bytes, which is that of the versions whose strings have a 16-bit length.
const MAX_ID_BYTES: usize = i16::MAX as usize;

/// The coordinators that run on this broker.
pub(crate) struct Transactions {
    coordinators: Coordinators<Machine>,
    /// Notified whenever a coordinator is started.
    started: Notify,
    verified: Verified,
}

impl Area for Transactions {
    type Connection = ();

    // Only Kafka's brokers send the later versions of AddPartitionsToTxn.
    const APIS: &'static [Api] = &[
        api!(AddPartitionsToTxn, 0..=3, requests::add_partitions),
        api!(AddOffsetsToTxn, 0..=4, requests::add_offsets),
        api!(EndTxn, 0..=5, requests::end),
        api!(DescribeTransactions, 0..=0, requests::describe),
        api!(ListTransactions, 0..=1, requests::list),
    ];

    const FEATURES: &'static [(&'static str, i16)] = &[(FEATURE, 2)];

    const COORDINATORS: &'static [(i8, FindCoordinator)] =
        &[(KEY_TYPE, |cx: Cx, id: StrBytes| Box::pin(async move { log_of(&cx, &id, Operation::Describe).await }))];

    fn new(settings: &Settings) -> Self {
        let max_timeout = Duration::from_millis(settings.transactions.max_timeout_ms.into());
        Self { coordinators: Coordinators::default(), started: Notify::new(), verified: Verified::new(max_timeout) }
    }

    fn is_enabled(settings: &Settings) -> bool {
        settings.transactions.is_enabled
    }

    fn start(shared: &Arc<Shared>) {
        if Self::is_enabled(&shared.settings) {
            let weak = Arc::downgrade(shared);
            shared.broker.set_external_coordinator(Box::new(calls::Service(weak.clone())));
            // The task ends with its shard.
            shared.broker.spawn(TaskKind::Critical("Kafka transaction coordinators"), move || {
                runtime::restarting(move || supervise(weak.clone()))
            });
        }
    }
}

/// Returns the partition of the log whose owner coordinates a transactional id, if the client may have ids in its
/// tenant. The log is created if necessary.
async fn log_of(cx: &Cx, id: &str, operation: Operation) -> Result<TopicName, Refusal> {
    check_id(cx, id)?;
    if cx.admit(operation, Kind::TransactionalId, id).await? == Admission::Implicit {
        cx.check_metadata_tenant(Code::TransactionalIdAuthorizationFailed).await?;
    }
    let log = log_in(&cx.client.metadata_namespace);
    let partitions = cx.shared.ensure_internal_topic(&log, cx.shared.settings.transactions.log_partitions).await?;
    Ok(log.partition(kafka_groups::partition_of(id, partitions)))
}

/// Like [`log_of`], for each write in a transaction. It creates nothing, and leaves the check to the coordinator, which
/// answers only the role that owns the id.
async fn existing_log_of(cx: &Cx, id: &str) -> Result<TopicName, Refusal> {
    check_id(cx, id)?;
    let log = log_in(&cx.client.metadata_namespace);
    let unknown = || Refusal::new(Code::InvalidProducerIdMapping, "the transactional id has no producer");
    let partitions = cx.shared.internal_partitions(&log).await?.ok_or_else(unknown)?;
    Ok(log.partition(kafka_groups::partition_of(id, partitions)))
}

fn check_id(cx: &Cx, id: &str) -> Result<(), Refusal> {
    if !cx.shared.settings.transactions.is_enabled {
        let message = "transactions are disabled: set transactionCoordinatorEnabled to true";
        return Err(Refusal::new(Code::UnsupportedVersion, message));
    }
    if id.is_empty() || id.len() > MAX_ID_BYTES {
        return Err(Refusal::new(Code::InvalidRequest, format!("a transactional id has 1 to {MAX_ID_BYTES} bytes")));
    }
    Ok(())
}

fn check_participant(topic: &TopicName) -> Result<(), Refusal> {
    if is_system(topic) || !topic.is_persistent() {
        return Err(Refusal::new(Code::InvalidTopicException, "the topic takes part in no transactions"));
    }
    Ok(())
}

fn log_in(namespace: &NamespaceName) -> TopicName {
    TopicName::of(Domain::Persistent, namespace, LOG).expect("the name of the log is valid in any namespace")
}

/// Returns the partitions of a namespace's log that have records and are served here; `None` if there is no log.
async fn own_logs(shared: &Shared, namespace: &NamespaceName) -> Result<Option<Vec<TopicName>>, BrokerError> {
    let log = log_in(namespace);
    let metadata = match shared.broker.partitioned_metadata(&log).await {
        Ok(Some(metadata)) => metadata,
        Err(error) if !matches!(error.kind, BrokerErrorKind::NotFound | BrokerErrorKind::TopicNotFound) => {
            return Err(error);
        }
        Ok(None) | Err(_) => return Ok(None),
    };
    let mut own = Vec::new();
    for partition in (0..metadata.partitions).map(|index| log.partition(index)) {
        if shared.areas.transactions.coordinators.get(&partition).is_some()
            || shared.broker.owns_stored(&partition).await?
        {
            own.push(partition);
        }
    }
    Ok(Some(own))
}

/// Fails if the ACLs of the id exclude the client.
async fn caller_of(cx: &Cx, id: &str, operation: Operation) -> Result<Caller, Refusal> {
    let is_restricted = cx.admit(operation, Kind::TransactionalId, id).await? == Admission::Implicit;
    Ok(Caller { role: cx.client.caller.role().map(Arc::from), is_restricted })
}

/// Sends a client's request to the coordinator of its transactional id, which must be on this broker.
async fn ask(cx: &Cx, id: &str, action: Action) -> Result<Granted, Refusal> {
    let log = log_of(cx, id, Operation::Write).await?;
    ask_here(&cx.shared, &log, Request { id: id.into(), caller: caller_of(cx, id, Operation::Write).await?, action })
        .await
}

async fn ask_here(shared: &Arc<Shared>, log: &TopicName, request: Request) -> Result<Granted, Refusal> {
    use kafka_transactions::Refusal as Refused;
    send(shared, log, |reply| Command::Request(request, reply)).await?.map_err(|refused| {
        let code = match refused {
            Refused::InvalidTimeout => Code::InvalidTransactionTimeout,
            Refused::NotOwner => Code::TransactionalIdAuthorizationFailed,
            Refused::UnknownProducer => Code::InvalidProducerIdMapping,
            Refused::Fenced => Code::ProducerFenced,
            Refused::InvalidState => Code::InvalidTxnState,
            Refused::Busy => Code::ConcurrentTransactions,
            Refused::TooLarge => Code::InvalidRequest,
            Refused::Full => Code::CoordinatorNotAvailable,
        };
        Refusal::new(code, refused.to_string())
    })
}

/// Sends a command to the coordinator of a log, which is started if it is not running.
async fn send<T>(
    shared: &Arc<Shared>,
    log: &TopicName,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> Result<T, Refusal> {
    let answer = shared.areas.transactions.coordinators.start(&shared.broker, shared, log).ask(command).await;
    answer.map_err(|_| Refusal::new(Code::NotCoordinator, format!("this broker does not serve {log}")))
}

/// Keeps the coordinators of this broker running, so that transactions end even if no client returns for them.
async fn supervise(shared: Weak<Shared>) {
    let mut job = BackgroundJob::new("look for the logs of Kafka transactions").urgent();
    while let Some(shared) = shared.upgrade() {
        let has_logs = match resume(&shared).await {
            Err(error) if error.kind == BrokerErrorKind::ServiceNotReady => None,
            result => job.record(result),
        };
        // No other broker creates a log for a standalone, so it needs no timer until a coordinator starts.
        if has_logs == Some(false) && shared.broker.config().initializes_cluster {
            shared.areas.transactions.started.notified().await;
        }
        drop(shared);
        job.wait(RESUME_INTERVAL).await;
    }
}

/// Starts the coordinators of the logs that are served here. Returns whether any log exists.
async fn resume(shared: &Arc<Shared>) -> Result<bool, BrokerError> {
    let (mut has_log, mut failure) = (false, None);
    for namespace in shared.metadata_namespaces().await? {
        match own_logs(shared, &namespace).await {
            Ok(logs) => {
                has_log |= logs.is_some();
                for log in logs.iter().flatten() {
                    shared.areas.transactions.coordinators.start(&shared.broker, shared, log);
                }
            }
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(has_log), Err)
}

fn unavailable(error: BrokerError) -> Refusal {
    Refusal::new(Code::CoordinatorNotAvailable, error.message)
}
