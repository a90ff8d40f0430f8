//! The one list of what can be wrong with a server or a cluster. The metrics, the alert rules, the runbooks, the console,
//! `hulse health`, `hulse node status` and the log all take their names, thresholds and texts from it.
//!
//! A [`Condition`] is an entry of the [`list`]. It is *open* for a *subject*, such as a topic or a disk, while a figure is
//! above a threshold, and that is a [`Case`]. A part of the server reports by a [`Check`], which adds its figures to
//! [`Findings`]. The [`Monitor`] of a process runs the checks.
//!
//! This crate does no I/O, and knows nothing of brokers or HTTP. Its tests are in the modules; `scripted::conditions` of
//! the simulation and `tests/e2e/operations/test_conditions.py` cause and cure conditions on whole servers.
//!
//! # Invariants
//!
//! - The size of [`Findings`] does not depend on the number of subjects.
//! - A check that fails is a condition itself, and closes nothing that it has opened.
//!
//! # Adding a condition
//!
//! A cause that makes clients fail needs none, because the [symptoms](list::SYMPTOMS) carry its error.
//!
//! Add it to a module of [`list`], and call [`Findings::judge`] from a check. Then run the tests of this crate with
//! `WRITE_DOCS=1`, which writes `alerts.yaml` and `docs/operating/runbooks.md`. They also require a test that causes
//! and cures it: a script that calls `cures`, or an end-to-end test that uses `curing`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod bookies;
mod condition;
#[cfg(test)]
mod documents;
mod findings;
pub mod list;
mod log;
mod metrics;
mod monitor;
mod recent;

pub use self::bookies::{BookieFigures, judge_disk};
pub use self::condition::{Condition, Evaluation, Severity, Threshold, Unit, has_enough_samples, roughly};
pub use self::findings::{Case, Findings, Origin};
pub use self::monitor::{Check, Monitor};
pub use self::recent::Recent;
