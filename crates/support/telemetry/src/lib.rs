//! What every server process tells its operator: metrics, audit records, and the filter of its log.
//!
//! A metric reaches `/metrics` in one of two ways. A value that its owner keeps anyway is read at each scrape, as a
//! [`Sample`]. A distribution is a [`Latencies`] histogram in the registry of the process. [`Page`] writes both.
//!
//! This crate knows nothing of HTTP or of what is measured.

mod audit;
mod escaping;
mod latencies;
pub mod log_filter;
mod page;
mod readings;
mod roles;

pub use audit::{AuditKind, AuditRecord, AuditReport, AuditSink, audit_login, audit_refusal, set_audit_sink};
pub use escaping::{CUT, Escaped, escaped};
pub use latencies::{Latencies, LocalLatencies};
pub use page::{Labels, Number, Page, Sample};
pub use readings::{LatencyCounts, Window};
pub use roles::{anonymize_roles, logged_role};
