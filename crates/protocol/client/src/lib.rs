//! A small, fast Pulsar client: producers, consumers and readers over the binary protocol.
//!
//! This crate contains shared connections with automatic reconnection, topic lookup, TLS and authentication, batching,
//! chunking, resending, receiver queues, acknowledgement grouping, pattern subscriptions, schemas, dead letters,
//! transactions and `client.conf` parsing. It knows only the wire protocol and must not depend on broker internals.
//!
//! Read first: [`Client`], [`Producer`], [`Consumer`] and [`Reader`]. Unit tests are beside the state machines,
//! `tests/` runs the client against scripted servers, and `tests/e2e/test_tools.py` runs it against a real one.
//!
//! **Invariant:** decisions are made by code without I/O, wrapped in thin drivers. This code is the `state_machine`
//! module of [`producer`] (sending, resending, receipts) and of [`consumer`] (delivery, permits, acknowledgements),
//! `lookup::next_step` and `backoff`.
//!
//! **Invariant:** a state machine is guarded by a lock that is never held across an `await`. It has no mailbox, because
//! one channel hop per message would cost more than all other work on that message.
//!
//! - To change how the client authenticates, start in `credentials`; its integration tests are in `tests/secured.rs`.
//! - To change the memory limit of clients that run inside a broker, start in `memory` and `consumer::demand`.
//! - To change how a cluster migration is followed, start in `migration`.
//! - To change how `client.conf` is interpreted, start in `conf`.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod address;
mod backoff;
mod client;
mod conf;
mod connection;
pub mod consumer;
mod credentials;
pub mod dead_letters;
mod embedded;
mod error;
#[doc(hidden)]
pub mod fuzz;
mod lookup;
mod memory;
mod message;
mod migration;
mod participants;
pub mod producer;
mod raw_consumer;
mod raw_producer;
mod reader;
mod scan;
pub mod schema;
mod time;
mod transaction;

pub use address::{ServiceUrl, UrlError};
pub use client::{Client, ClientOptions};
pub use conf::{ClientConf, ConfError};
pub use consumer::{
    Acknowledged, Consumer, ConsumerOptions, Durability, InitialPosition, OnEncrypted, PatternError, SeekTarget, Share,
    SubscriptionType, TopicPattern, Topics,
};
pub use credentials::{Credentials, CredentialsError, PluginError};
pub use dead_letters::{DeadLetterError, DeadLetterPolicy, DeadLetters, Rejected};
pub use embedded::{ConnectLocally, Dial, DialedSocket, Dialing, Embedding};
pub use error::{AckError, ConnectError, OpenError, ReceiveError, RequestError, SendError};
pub use memory::{Lease, MemoryAccount, MemoryPool, OWN_BYTES, Pause};
pub use message::{Encryption, Message, MessageId, Native, OutgoingMessage};
pub use producer::{Batching, Hashing, OnReceipt, Producer, ProducerOptions, Receipt, Routing};
pub use pulsar_proto::proto::{CompressionType, ProducerAccessMode};
pub use raw_consumer::{RawConsumer, RawConsumerEvent};
pub use raw_producer::{RawEvent, RawProducer};
pub use reader::{Reader, ReaderOptions, StartPosition};
pub use scan::{Scan, ScanError, ScanOptions};
pub use transaction::{Transaction, TransactionError};
