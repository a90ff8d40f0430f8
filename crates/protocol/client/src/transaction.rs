//! Transactions: messages and acknowledgements, on any number of topics, that take effect together or not at all.

use std::time::Duration;

use pulsar_proto::proto::{
    CommandAddPartitionToTxn, CommandAddSubscriptionToTxn, CommandEndTxn, CommandNewTxn, CommandTcClientConnectRequest,
    ServerError, Subscription, TxnAction,
};
use pulsar_proto::{Command, MessageId as Id, TxnId};
use rand::RngExt;
use rustc_hash::FxHashSet;
use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::client::{Client, random};
use crate::connection::Connection;
use crate::consumer::Consumer;
use crate::error::{AckError, RequestError, SendError};
use crate::message::{MessageId, OutgoingMessage};
use crate::producer::Producer;
use crate::time::now;

/// The topic whose partition N is owned by the broker that runs coordinator N.
const COORDINATORS: &str = "persistent://pulsar/system/transaction_coordinator_assign";

/// An open transaction. If it is dropped, the coordinator aborts it when its timeout has passed.
pub struct Transaction {
    coordinator: Coordinator,
    id: TxnId,
    /// The topics, and the subscriptions of topics, that the coordinator knows to be part of the transaction.
    registered: FxHashSet<(String, Option<String>)>,
    /// The outcomes of the queued messages.
    sends: Vec<oneshot::Receiver<Result<Id, SendError>>>,
    /// The first failure, after which the transaction can only be aborted.
    failure: Option<TransactionError>,
}

/// An error from a step of a transaction.
#[derive(Debug, Clone, Error)]
pub enum TransactionError {
    #[error("the cluster has no transaction coordinator: set transactionCoordinatorEnabled=true on its brokers")]
    Disabled,
    /// If a commit fails without [`RequestError::Refused`], its outcome is unknown.
    #[error("cannot {doing} a transaction")]
    Request { doing: &'static str, source: RequestError },
    #[error("cannot send a message in a transaction")]
    Send(#[from] SendError),
    #[error("cannot acknowledge a message in a transaction")]
    Ack(#[from] AckError),
}

impl Client {
    /// Begins a transaction, which the coordinator aborts unless it has ended within `timeout`.
    ///
    /// # Errors
    /// [`TransactionError::Disabled`], or [`TransactionError::Request`] if no coordinator answers.
    pub async fn transaction(&self, timeout: Duration) -> Result<Transaction, TransactionError> {
        let failed = |source| TransactionError::Request { doing: "begin", source };
        let count = self.existing_partitions(COORDINATORS).await.map_err(failed)?.filter(|count| *count > 0);
        let count = count.ok_or(TransactionError::Disabled)?;
        let tc_id = u64::from(random().random_range(0..count));
        let mut coordinator = Coordinator { client: self.clone(), id: tc_id, connection: None };
        let txn_ttl_millis = Some(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
        let ask = |request_id| CommandNewTxn { request_id, txn_ttl_millis, tc_id: Some(tc_id) }.into();
        let Command::NewTxnResponse(answer) = coordinator.ask(ask).await.map_err(failed)? else {
            return Err(failed(RequestError::Unexpected { address: COORDINATORS.to_owned() }));
        };
        let id = TxnId::new(answer.txnid_most_bits(), answer.txnid_least_bits());
        Ok(Transaction { coordinator, id, registered: FxHashSet::default(), sends: Vec::new(), failure: None })
    }
}

impl Transaction {
    pub fn id(&self) -> TxnId {
        self.id
    }

    /// Queues a message that consumers get only if the transaction commits. [`commit`](Self::commit) waits for its
    /// receipt.
    ///
    /// # Errors
    /// [`TransactionError`]; the transaction can no longer be committed.
    pub async fn queue(
        &mut self,
        producer: &Producer,
        message: impl Into<OutgoingMessage>,
    ) -> Result<(), TransactionError> {
        let message = OutgoingMessage { transaction: Some(self.id), ..message.into() };
        let partition = producer.partition_for(message.key.as_deref());
        let (waiter, outcome) = oneshot::channel();
        let queued = async {
            self.register(producer.topic_of(partition), None).await?;
            producer.push(partition, message, Some(waiter)).await?;
            self.sends.push(outcome);
            Ok(())
        };
        let queued = queued.await;
        self.remember(queued)
    }

    /// Acknowledges a message if the transaction commits. If it is aborted, the message is redelivered.
    ///
    /// # Errors
    /// [`TransactionError`], also if another transaction has acknowledged the message; this one can no longer be
    /// committed.
    pub async fn acknowledge(&mut self, consumer: &Consumer, id: MessageId) -> Result<(), TransactionError> {
        let acknowledged = async {
            let part = consumer.partition_of(id)?;
            self.register(part.topic(), Some(part.subscription())).await?;
            Ok(part.acknowledge_in(self.id, id).await?)
        };
        let acknowledged = acknowledged.await;
        self.remember(acknowledged)
    }

    /// Waits for the receipts of all messages and commits. On return the outcome is durable.
    ///
    /// # Errors
    /// [`TransactionError`]. If an earlier step has failed, the transaction is aborted and that error is returned.
    pub async fn commit(mut self) -> Result<(), TransactionError> {
        self.await_receipts().await;
        let Some(failure) = self.failure.take() else { return self.end(TxnAction::Commit, "commit").await };
        // If this fails too, the timeout aborts the transaction.
        let _ = self.end(TxnAction::Abort, "abort").await;
        Err(failure)
    }

    /// Discards the messages and the acknowledgements.
    ///
    /// # Errors
    /// [`TransactionError::Request`]; the transaction is then aborted by its timeout.
    pub async fn abort(mut self) -> Result<(), TransactionError> {
        // A message that arrived after the abort would hold back the topic's consumers.
        self.await_receipts().await;
        self.end(TxnAction::Abort, "abort").await
    }

    fn remember(&mut self, result: Result<(), TransactionError>) -> Result<(), TransactionError> {
        result.inspect_err(|error| _ = self.failure.get_or_insert_with(|| error.clone()))
    }

    async fn await_receipts(&mut self) {
        for outcome in std::mem::take(&mut self.sends) {
            if let Err(error) = outcome.await.unwrap_or(Err(SendError::Closed)) {
                self.failure.get_or_insert(error.into());
            }
        }
    }

    async fn register(&mut self, topic: &str, subscription: Option<&str>) -> Result<(), TransactionError> {
        let participant = (topic.to_owned(), subscription.map(str::to_owned));
        if self.registered.contains(&participant) {
            return Ok(());
        }
        let (txnid_most_bits, txnid_least_bits) = (Some(self.id.coordinator), Some(self.id.sequence));
        let ask = |request_id| match participant.clone() {
            (topic, None) => {
                CommandAddPartitionToTxn { request_id, txnid_least_bits, txnid_most_bits, partitions: vec![topic] }
                    .into()
            }
            (topic, Some(subscription)) => {
                let subscription = vec![Subscription { topic, subscription }];
                CommandAddSubscriptionToTxn { request_id, txnid_least_bits, txnid_most_bits, subscription }.into()
            }
        };
        let answer = self.coordinator.ask(ask).await;
        answer.map_err(|source| TransactionError::Request { doing: "add a topic to", source })?;
        self.registered.insert(participant);
        Ok(())
    }

    async fn end(&mut self, action: TxnAction, doing: &'static str) -> Result<(), TransactionError> {
        let (txnid_most_bits, txnid_least_bits) = (Some(self.id.coordinator), Some(self.id.sequence));
        let txn_action = Some(action as i32);
        let ask = |request_id| CommandEndTxn { request_id, txnid_least_bits, txnid_most_bits, txn_action }.into();
        self.coordinator.ask(ask).await.map(drop).map_err(|source| TransactionError::Request { doing, source })
    }
}

/// The way to one coordinator, which may move between brokers.
struct Coordinator {
    client: Client,
    id: u64,
    connection: Option<Connection>,
}

impl Coordinator {
    /// Sends a request, and repeats it at the coordinator's new broker until the operation timeout has passed.
    async fn ask(&mut self, make: impl Fn(u64) -> Command) -> Result<Command, RequestError> {
        let deadline = now().instant + self.client.operation_timeout();
        let mut backoff = self.client.backoff();
        // The failure of an earlier attempt that the coordinator may have carried out.
        let mut unknown = None;
        loop {
            let error = match self.connect().await {
                Ok(connection) => match connection.request(&make).await.and_then(accepted) {
                    Ok(answer) => return Ok(answer),
                    Err(error @ RequestError::Refused { .. }) => error,
                    Err(error) => unknown.insert(error).clone(),
                },
                Err(error) => error,
            };
            let has_moved = match &error {
                RequestError::Refused { code: ServerError::TransactionCoordinatorNotFound, .. } => true,
                RequestError::Connect(_) => error.is_transient(),
                _ => error.is_starting(),
            };
            if !has_moved || now().instant >= deadline {
                // A coordinator forgets a transaction that has ended, so refusing a repetition proves nothing.
                return Err(unknown.unwrap_or(error));
            }
            self.connection = None;
            let wait = backoff.next_with_jitter(&mut random());
            sleep(wait).await;
        }
    }

    async fn connect(&mut self) -> Result<Connection, RequestError> {
        if let Some(connection) = self.connection.as_ref().filter(|connection| !connection.is_lost()) {
            return Ok(connection.clone());
        }
        let tc_id = self.id;
        let connection = self.client.owner(&format!("{COORDINATORS}-partition-{tc_id}")).await?;
        accepted(connection.request(|request_id| CommandTcClientConnectRequest { request_id, tc_id }).await?)?;
        Ok(self.connection.insert(connection).clone())
    }
}

/// Turns a coordinator's response that carries an error into that error.
fn accepted(answer: Command) -> Result<Command, RequestError> {
    let (error, message) = match &answer {
        Command::TcClientConnectResponse(answer) => (answer.error, answer.message()),
        Command::NewTxnResponse(answer) => (answer.error, answer.message()),
        Command::AddPartitionToTxnResponse(answer) => (answer.error, answer.message()),
        Command::AddSubscriptionToTxnResponse(answer) => (answer.error, answer.message()),
        Command::EndTxnResponse(answer) => (answer.error, answer.message()),
        _ => return Err(RequestError::Unexpected { address: COORDINATORS.to_owned() }),
    };
    let Some(code) = error else { return Ok(answer) };
    let code = ServerError::try_from(code).unwrap_or(ServerError::UnknownError);
    Err(RequestError::Refused { code, message: message.to_owned() })
}
