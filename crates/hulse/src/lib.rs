//! Apache Pulsar and Apache BookKeeper in Rust. A program or a test starts a private [`Server`] on free ports, and
//! reaches it with any Pulsar, Kafka, MQTT, AMQP or RocketMQ client.
//!
//! ```
//! let server = hulse::Server::start(&[("brokerDeduplicationEnabled", "true")])?;
//! assert!(server.pulsar_url().starts_with("pulsar://127.0.0.1:"));
//! // Dropping the server stops it and deletes its data.
//! # Ok::<(), hulse::StartError>(())
//! ```
//!
//! The Cargo features `kafka`, `mqtt`, `amqp`, `rocketmq`, `http`, `tiered-storage` and `cli` are on by default. Without
//! any, the server speaks only Pulsar's binary protocol.

// This crate assembles the others into processes, and must not depend on their internals.
// Read `standalone` and `frontend` first. Unit tests are in
// the modules; the processes are tested in `tests/e2e`. Configuration keys are in the `hulse-config` crate, `hulse
// client`, `hulse perf` and `hulse tokens` in `cli-tools`, and `hulse admin` in `admin-cli`.
//
// # Invariants
//
// - A backup of a running server is its state at one instant: the log and the metadata are snapshotted while no
//   metadata is written, and no segment is freed before it is copied.
// - In `hulse standalone`, a metadata change is acknowledged only after the log has recorded it (unless the log
//   accepts no writes), so that its loss is detected. The metadata store records how far the log was a second ago.
//
// # Where to change what
//
// - The commands: `cli`; a server inside another program: `embedded`.
// - The Cargo features: `features`; what takes the place of a module that is not built: `not_built`.
// - Startup and shutdown order of a process: `standalone`, `node`, `broker`, `bookie`, `proxy`, `autorecovery`.
// - When a server is ready, and whether it can be stopped: `lifecycle`.
// - Ports and listeners that standalone and broker share: `frontend`; their certificates: `tls_ports`; TLS to
//   bookies and other brokers: `outbound_tls`.
// - Whether a server may listen beyond loopback, and what it leaves open: `exposure`; who may use a bookie:
//   `bookie::admission`.
// - The REST API, WebSockets and console of a broker: `http_api`.
// - The keys, ports and start of Kafka, MQTT, AMQP and RocketMQ: `listeners`.
// - Signals, and what else all servers have in common: `process`; secrets on the command line: `process_list`; log
//   output: `logging`.
// - Initialization of a new cluster: `cluster_init`.
// - Auto-recovery, inside a bookie or as a separate process: `recovery_daemon`.
// - Ownership and format of a data directory: `data_folder`; whether its metadata and log match: `consistency`.
// - Backups: `backup`; the socket over which a running server is asked for one: `control`.
// - Backups of a cluster's metadata: `metadata_command`.
// - The adapter between the ledger client and a bookie in the same process: `bookie_access`.
// - The settings, start-up check and metrics of tiered storage: `offloading`.
// - The simulation of whole clusters: `simulation`; what it replaces: `machine`.
// - Metrics that are not about topics: `samples`; how long the disks and etcd will last: `capacity`.
// - The checks for conditions: `monitoring`; `hulse health`: `health_command`.
// - `hulse config`: `config_command`; shell completion: `completion`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![cfg_attr(not(feature = "cli"), allow(dead_code, unused_imports, reason = "the build with all features checks this"))]
#![cfg_attr(
    not(test),
    deny(
        clippy::print_stdout,
        clippy::print_stderr,
        reason = "these macros panic on a closed pipe: use the output functions of `cli_tools`"
    )
)]

mod added_disks;
mod audit;
#[cfg(feature = "cli")]
mod autorecovery;
mod backup;
#[cfg(feature = "cli")]
mod bookie;
mod bookie_access;
#[cfg(feature = "cli")]
mod broker;
mod capacity;
#[cfg(feature = "cli")]
mod cli;
mod clocks;
#[cfg(feature = "cli")]
mod cluster_init;
#[cfg(feature = "cli")]
mod completion;
#[cfg(feature = "cli")]
mod config_command;
mod consistency;
mod container;
mod control;
mod data_folder;
mod embedded;
mod exposure;
mod features;
mod files;
mod frontend;
#[cfg_attr(not(feature = "cli"), path = "not_built/functions.rs")]
mod functions;
mod garbage;
#[cfg(feature = "cli")]
mod health_command;
#[cfg_attr(not(feature = "http"), path = "not_built/http_api.rs")]
mod http_api;
mod ipv6;
#[cfg(feature = "cli")]
mod java_runtime;
mod lifecycle;
mod listeners;
mod logging;
mod machine;
#[cfg(feature = "cli")]
mod metadata_command;
mod monitoring;
#[cfg(feature = "cli")]
mod node;
#[cfg_attr(not(feature = "tiered-storage"), path = "not_built/offloading.rs")]
mod offloading;
mod origins;
mod outbound_tls;
mod process;
#[cfg(feature = "cli")]
mod process_list;
#[cfg(feature = "cli")]
mod proxy;
#[cfg(feature = "cli")]
mod questions;
#[cfg(feature = "cli")]
mod recovery_daemon;
mod recovery_report;
mod release;
mod restored;
mod samples;
#[cfg(feature = "cli")]
mod shell;
#[cfg(test)]
#[cfg(feature = "cli")]
mod simulation;
#[cfg(feature = "cli")]
mod sql;
mod standalone;
#[cfg(feature = "cli")]
mod starting_store;
mod tls_ports;
mod tracer;

#[cfg(feature = "cli")]
#[doc(hidden)]
pub use cli::main;
pub use embedded::{Server, StartError};
