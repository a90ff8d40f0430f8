//! The server side of a bookie: its BookKeeper listener, its membership in the cluster, and its HTTP admin API.
//!
//! [`wire`] serves both versions of the BookKeeper protocol on one port, in front of the storage of the `bookie` crate.
//! [`cluster`], [`identity`], [`cookies`] and [`registration`] make the bookie a member of a cluster. [`garbage`]
//! decides which ledgers are deleted, [`health`] decides when the bookie is read-only, and [`http`] serves the admin
//! endpoints and metrics. Read [`wire::Server`], [`registration::Registrar`] and [`garbage::Collector`] first.
//!
//! This crate must not depend on the on-disk layout of the log, nor on ensembles, quorums and recovery, which are the
//! clients' concern. Unit tests are next to each module; the tests of the wire server are in `tests/`.
//!
//! # Invariants
//!
//! - A bookie starts only with the directories that its cookie in the cluster names.
//! - A bookie leaves the writable or read-only list only after it has joined the other one.
//! - A bookie deletes a ledger only on proof: the ledger is missing from complete listings in several passes, and from
//!   every path where its metadata could be, in the cluster that the bookie belongs to.
//!
//! # Where to start a change
//!
//! - The response to a request: `wire::serve`; reads and limits: `wire::reads`, `wire::connection` and `wire::budget`.
//! - Whether a bookie may start with its directories: `cookies::decide`.
//! - How a replaced or restored metadata store is noticed: `continuity`.
//! - How a copied or reverted disk is noticed: `continuity::claim` and `continuity::progress`.
//! - When and as what a bookie is registered: `registration::state_machine`.
//! - Which ledgers a bookie deletes: `garbage::candidates` and `garbage`.
//! - Read-only mode by configuration or by an operator's request: `health`. (Disk usage is checked in the `bookie`
//!   crate.)
//! - An admin endpoint: the submodule of `http` for its subject.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod cluster;
pub mod continuity;
pub mod cookies;
pub mod garbage;
pub mod health;
pub mod http;
pub mod identity;
pub mod registration;
pub mod wire;

/// The subdirectory of each configured directory that holds all of Hulse's files. Mount points contain other files, and
/// Apache BookKeeper must not find anything there that looks like its own.
pub const HOME_FOLDER: &str = "hulse";
