//! A small, fast Pulsar client: producers, consumers and readers over the binary protocol.
//!
//! What lives here: connections that are shared and come back by themselves, finding the owner of a topic, TLS and
//! credentials, batching, resending, receiver queues and the grouping of acknowledgements. What it must never know: how a broker works inside.
//!
//! Decisions are plain state machines without I/O: [`producer`]'s `core` (what is sent, what is sent again, what a receipt
//! completes), [`consumer`]'s `core` (what is handed out, permits, acknowledgements), `lookup::next_step`, `backoff`. Around
//! each lies a thin shell. A core is behind a small lock that is never held across an `await`, instead of behind a mailbox:
//! one hop a message would cost more than everything else that happens to it.
//!
//! Read first: [`Client`], [`Producer`], [`Consumer`], [`Reader`]. Tests: beside the cores; against scripted servers
//! in `tests/`; against the real one in `tests/e2e/test_tools.py`.

mod address;
mod backoff;
mod client;
mod conf;
mod connection;
pub mod consumer;
mod credentials;
mod error;
mod lookup;
mod message;
mod participants;
pub mod producer;
mod reader;
mod time;

pub use address::{ServiceUrl, UrlError};
pub use client::{Client, ClientOptions};
pub use conf::{ClientConf, ConfError};
pub use consumer::{Acknowledged, Consumer, ConsumerOptions, Durability, InitialPosition, SubscriptionType};
pub use credentials::{Credentials, CredentialsError, PluginError};
pub use error::{AckError, ConnectError, OpenError, ReceiveError, RequestError, SendError};
pub use message::{Message, MessageId, OutgoingMessage};
pub use producer::{Batching, OnReceipt, Producer, ProducerOptions, Receipt, Routing};
pub use pulsar_proto::proto::CompressionType;
pub use reader::{Reader, ReaderOptions, StartPosition};
