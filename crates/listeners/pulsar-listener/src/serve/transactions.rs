//! Immediately refuses requests for unknown transactions, or for any transaction while transactions are disabled. The
//! latter also logs a warning for the operator.

use authorization::Permission;
use broker::api::{BrokerError, BrokerErrorKind, Resource, TxnId, is_coordinator};
use pulsar_proto::TopicName;
use tracing::warn;

use super::super::connection::Connection;
use super::super::replies;
use super::super::resources::RequestOutcome;

/// Parses the topic name if it represents a transaction coordinator.
pub(super) fn coordinator(topic: &str) -> Option<TopicName> {
    TopicName::parse(topic).ok().filter(is_coordinator)
}

impl Connection {
    /// Checks that a message or an acknowledgement may refer to this transaction.
    pub(super) fn check_transaction(&mut self, id: TxnId) -> Result<(), &'static str> {
        if !self.shared.broker.has_transactions() {
            return Err(replies::NO_TRANSACTIONS);
        }
        if self.last_transaction != Some(id) && !self.shared.broker.transactions().may_have_transaction(id) {
            return Err("no coordinator has begun a transaction with this id");
        }
        self.last_transaction = Some(id);
        Ok(())
    }

    pub(super) fn refuse_transaction(&mut self, request_id: u64) {
        self.warn_transactions_disabled();
        self.answer(replies::no_transactions(request_id));
    }

    /// Handles the lookup of a coordinator while transactions are disabled on this broker. Another broker of the
    /// cluster may still run it.
    ///
    /// A client with transactions enabled looks up the coordinators first, and only a refused lookup makes its startup
    /// fail. After the errors of [`Self::refuse_transaction`] it would wait forever.
    pub(super) fn look_up_coordinator(&mut self, request_id: u64, topic: TopicName, permission: Permission) {
        let (broker, standalone) = (self.shared.broker.clone(), self.shared.config.standalone);
        let session = self.broker_session.clone();
        self.start(async move {
            let found = match session.check(permission, Resource::Topic(&topic), "Lookup").await {
                Ok(()) => broker.lookup(&topic).await,
                Err(refused) => Err(refused),
            };
            match found {
                Err(error) if error.kind == BrokerErrorKind::NotAllowed => {
                    RequestOutcome::NoCoordinator { request_id, error }
                }
                result => RequestOutcome::Answer(replies::lookup(request_id, standalone, result)),
            }
        });
    }

    pub(in super::super) fn refuse_coordinator(&mut self, request_id: u64, error: BrokerError) {
        self.warn_transactions_disabled();
        self.answer(replies::lookup(request_id, self.shared.config.standalone, Err(error)));
    }

    /// Logs a warning about disabled transactions, once per connection.
    fn warn_transactions_disabled(&mut self) {
        if !std::mem::replace(&mut self.warned_about_transactions, true) {
            let client = self.peer.client_version.as_deref().unwrap_or_default();
            warn!(
                cnx = %self.address,
                client,
                "refused a client that has transactions enabled (`enableTransaction`): transactionCoordinatorEnabled is false"
            );
        }
    }
}
