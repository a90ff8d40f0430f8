//! Runs a session on the broker that its client has connected to, so that no other broker's stop or crash cuts it off.
//!
//! The owner of the session's partition handles the CONNECT as usual, and then *lends* the session: it answers with
//! its records, and treats that broker as the session's host until the connection ends.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerError, LogRecord};
use bytes::Bytes;
use mqtt_proto::{Connect, Publish, Version};
use runtime::{TaskKind, random};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::view::Order;
use super::{Newcomer, Notice, Session, Share, moved, refuse_soon};
use crate::calls::{self, Answer, GiveBack, Host, Lend, Record, Request};
use crate::connection::Connection;
use crate::flights::Change;
use crate::handshake::{Arrival, OWNER_PATIENCE};
use crate::listener::Shared;
use crate::records::Contents;
use crate::refusal::unavailable;

/// For how long a host tries to tell the owner that a connection has ended. The owner also finds out by itself.
const GIVE_BACK_TIMEOUT: Duration = Duration::from_secs(3);

/// A client that has connected to another broker. Dropping this makes that broker ask again.
pub(crate) struct Loan {
    pub(crate) host: Host,
    pub(crate) connection: u64,
    pub(crate) connect: Connect,
    pub(crate) roles: Option<String>,
    pub(crate) reply: oneshot::Sender<Answer>,
}

impl Session {
    /// Serves or refuses a client with a borrowed session. Returns the client if it must go to the owner instead.
    pub(crate) async fn borrow(shared: &Arc<Shared>, arrival: Box<Arrival>, connection: u64) -> Option<Box<Arrival>> {
        let (key, connect) = (&arrival.key, arrival.packet.clone());
        let (slot, mut session) = (shared.partitions.of_session(key), Session::new(shared, None, key.clone()));
        // An owner takes back what this broker does not list, so the connection is listed before it is asked for.
        session.journal.presence = Some(slot.expect_loan(key, connection, session.handle.clone()));
        let host = shared.broker.config().broker_id.clone();
        let roles = arrival.principal.roles().map(str::to_owned);
        let request = Request::Lend(Lend { name: Some(key.into()), connection, host, connect, roles });
        let ask = || async {
            match calls::ask_owner_once(shared, &slot.topic, &request).await {
                Err(error) if error.is_unknown_request() => Ok(Answer::default()),
                outcome => outcome,
            }
        };
        let answer = calls::persist(OWNER_PATIENCE, ask).await;
        let restored = match answer {
            Ok(answer) if answer.records.is_empty() => return Some(arrival),
            Ok(Answer { records, is_present, .. }) => session.restore_lent(records).map(|()| is_present),
            Err(error) => Err(error),
        };
        match restored {
            Ok(is_present) => {
                slot.renew_loans();
                shared.broker.spawn_on(
                    arrival.transport.shard(),
                    TaskKind::Connection("MQTT session"),
                    move || async move {
                        let connection = Box::pin(session.open_borrowed(arrival, is_present)).await;
                        session.run(connection).await;
                    },
                );
            }
            Err(error) => refuse_soon(*arrival, &error),
        }
        None
    }

    /// Borrows the session from the next owner, for a client whose partition has moved during its CONNECT.
    pub(crate) fn follow(shared: &Arc<Shared>, arrival: Box<Arrival>, connection: u64) {
        if shared.peers.is_none() {
            return refuse_soon(*arrival, &moved());
        }
        let (own, shard) = (Arc::clone(shared), arrival.transport.shard());
        shared.broker.spawn_on(shard, TaskKind::Connection("following an MQTT session"), move || async move {
            if let Some(declined) = Box::pin(Session::borrow(&own, arrival, connection)).await {
                refuse_soon(*declined, &moved());
            }
        });
    }

    /// Has the clients that wait for this task follow their session.
    pub(super) fn pass_on_arrivals(&mut self) {
        let mut next = self.successor.take().map(Notice::Arrival);
        while let Some(notice) = next.take().or_else(|| self.inbox.try_recv().ok()) {
            if let Notice::Arrival(Newcomer::Here(arrival)) = notice {
                Session::follow(&self.shared, arrival, random::value());
            }
        }
    }

    fn restore_lent(&mut self, records: Vec<Record>) -> Result<(), BrokerError> {
        let mut contents = Contents::default();
        for Record { key, value } in records {
            // A will must not keep the whole answer in memory.
            contents.add(&key, Bytes::copy_from_slice(&value.unwrap_or_default())).map_err(unavailable)?;
        }
        self.restore(contents.sessions.remove(&self.key).ok_or_else(|| unavailable("another session was lent"))?);
        self.is_logged = self.must_survive();
        Ok(())
    }

    async fn open_borrowed(&mut self, mut arrival: Box<Arrival>, is_present: bool) -> Option<Box<Connection>> {
        arrival.settle();
        let found = timeout(OWNER_PATIENCE, self.find_topics(true)).await;
        match found.unwrap_or_else(|_| Err(unavailable("the metadata store does not answer"))) {
            Ok(topics) => {
                self.journal.presence.as_ref()?.confirm(self.is_logged);
                Some(Connection::open(self, *arrival, is_present, topics))
            }
            Err(error) => {
                self.forget_will();
                refuse_soon(*arrival, &error);
                None
            }
        }
    }

    /// Returns whether the session has been lent, which ends its task here.
    pub(super) async fn lend(&mut self, loan: Box<Loan>) -> bool {
        let Loan { host, connection, mut connect, roles, reply } = *loan;
        let resumed = match self.end_absence(&connect).await {
            Ok(()) => self.resume(&mut connect, roles.as_deref(), connection).await,
            Err(error) => Err(error),
        };
        let (Some(partition), Ok(is_present)) = (self.open_partition().cloned(), resumed) else {
            if self.open_partition().is_some() {
                // The client is relayed, and learns the reason.
                drop(reply.send(Answer::default()));
            }
            return false;
        };
        let mut records = vec![self.key.header(self.header.as_ref())];
        records
            .extend(self.subscriptions.iter().map(|(text, one)| self.key.subscription(text, Some(&one.subscription))));
        records.extend(self.flight_records());
        let (key, logged) = (self.key.clone(), if self.is_logged { &records[..] } else { &[] });
        let is_lent = partition.hand_over(&key, host, connection, logged, || self.take_share_if_undisturbed());
        if is_lent {
            let records = records.into_iter().map(Record::from).collect();
            // If the host has stopped waiting, it asks again or does not list the connection.
            drop(reply.send(Answer { records, is_present, ..Answer::default() }));
        } else {
            self.forget_will();
        }
        is_lent
    }

    /// Returns `None` if a notice waits that only this task can handle. The host finds new topics by itself.
    fn take_share_if_undisturbed(&mut self) -> Option<Share> {
        let notices: Vec<Notice> = std::iter::from_fn(|| self.inbox.try_recv().ok()).collect();
        if notices.iter().all(|notice| matches!(notice, Notice::NewTopic(_) | Notice::Order(Order::Describe(..)))) {
            return Some(self.share.take());
        }
        notices.into_iter().for_each(|notice| self.handle.send(notice));
        None
    }

    /// Returns records for all unfinished exchanges of an absent client, also for those that a crash may forget.
    pub(super) fn flight_records(&self) -> Vec<LogRecord> {
        let max_bytes = self.shared.broker.config().max_message_bytes / 2;
        let record = |(item, retained): (Change, Option<&Publish>)| {
            self.key.flight(item, retained.filter(|publish| publish.encoded_len(Version::V5) <= max_bytes))
        };
        self.flights.items().map(record).collect()
    }

    /// Tells the owner that the connection of a hosted session has ended, so that its will is published at once.
    pub(super) async fn give_back(&mut self, connection: u64) {
        // No publisher may wait for this task any more.
        self.subscriptions.values_mut().for_each(|registered| registered.interest = None);
        let request = Request::GiveBack(GiveBack { name: Some((&self.key).into()), connection });
        let topic = &self.shared.partitions.of_session(&self.key).topic;
        let _ = timeout(GIVE_BACK_TIMEOUT, calls::ask_owner_once(&self.shared, topic, &request)).await;
    }
}
