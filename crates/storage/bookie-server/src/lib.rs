//! A bookie as other processes see it: its port, its place in the cluster's metadata, its HTTP pages.
//!
//! Lives here: `wire` (the BookKeeper protocol, both versions on one port, in front of the storage of the room `bookie`), and
//! what makes a bookie a member of a cluster: `cookies`, `registration`, `garbage` (which ledgers are deleted), `health` (when it
//! takes no writes), `http` (the admin pages and metrics).
//! Must never know: how the log lies on the disk; ensembles, quorums and recovery, which are the clients' business.

pub mod cluster;
pub mod cookies;
pub mod garbage;
pub mod health;
pub mod http;
pub mod identity;
pub mod registration;
pub mod wire;

/// Everything of ours lies in this folder below a configured one: mount points have other things in them, and the original
/// must find nothing there that looks like its own.
pub const HOME_FOLDER: &str = "hulse";
