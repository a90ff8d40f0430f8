//! How a server reports who has changed something, logged in or been refused, in whichever protocol.
//!
//! The reports go to the [`AuditSink`] of the calling server, if it has one. No call waits.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Weak;

use parking_lot::Mutex;
use tracing::info;

use crate::logged_role;

/// The most that is logged of the path of a refused request. Such a request needs no permission.
const MAX_REFUSED_PATH_BYTES: usize = 256;

/// A modifying request and its outcome.
///
/// The lines have their own log target, `audit`, so that a log filter can keep or drop them separately.
#[derive(Clone, Copy, Debug)]
pub struct AuditRecord<'a> {
    /// The authenticated role. `None` if authentication is disabled.
    pub role: Option<&'a str>,
    /// The original principal, on whose behalf a proxy acts.
    pub original: Option<&'a str>,
    pub from: Option<SocketAddr>,
    /// `None` for HTTP.
    pub protocol: Option<&'a str>,
    pub method: &'a str,
    /// The object of the change. It must contain no secret.
    pub path: &'a str,
    /// The new values, if the path does not have them. They must contain no secret.
    pub change: Option<&'a str>,
    /// The status code of HTTP, or the one that is closest to the outcome in another protocol.
    pub status: u16,
    /// The name of that protocol's error.
    pub error: Option<&'a str>,
}

/// What a report is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AuditKind {
    Change,
    /// A request for the content of messages.
    View,
    /// A login, or the refusal of a login or of a permission.
    Access,
}

/// One report. Its roles are not anonymized, and its texts are neither escaped nor bounded.
#[derive(Clone, Copy, Debug)]
pub struct AuditReport<'a> {
    pub kind: AuditKind,
    pub role: Option<&'a str>,
    pub original: Option<&'a str>,
    pub from: Option<SocketAddr>,
    /// As in [`AuditRecord::status`].
    pub status: u16,
    pub fields: &'a [(&'static str, Option<&'a str>)],
}

/// Keeps the reports of one server.
pub trait AuditSink: Send + Sync {
    /// Is called on any thread, and must not wait.
    fn keep(&self, report: &AuditReport<'_>);
}

#[derive(Default)]
struct SinkOfServer(Mutex<Option<Weak<dyn AuditSink>>>);

/// Sends the reports of the calling server to `sink`, for as long as that exists.
pub fn set_audit_sink(sink: Weak<dyn AuditSink>) {
    *runtime::server_local::<SinkOfServer>().0.lock() = Some(sink);
}

/// Reports an authentication. `outcome` is the role, or a reason that quotes nothing of the credentials.
pub fn audit_login(protocol: &'static str, peer: Option<SocketAddr>, method: &str, outcome: Result<&str, &str>) {
    let fields = &[("protocol", Some(protocol)), ("method", Some(method)), ("reason", outcome.err())];
    let status = if outcome.is_ok() { 200 } else { 401 };
    AuditReport { kind: AuditKind::Access, role: outcome.ok(), original: None, from: peer, status, fields }.send();
}

/// Reports that a client lacks the permission `right` on `object`.
pub fn audit_refusal(
    role: Option<&str>,
    original: Option<&str>,
    peer: Option<SocketAddr>,
    right: &dyn Display,
    object: &str,
) {
    let right = right.to_string();
    let fields = &[("right", Some(right.as_str())), ("object", Some(object))];
    AuditReport { kind: AuditKind::Access, role, original, from: peer, status: 403, fields }.send();
}

impl AuditReport<'_> {
    pub fn send(&self) {
        let sink = runtime::server_local::<SinkOfServer>().0.lock().as_ref().and_then(Weak::upgrade);
        if let Some(sink) = sink {
            sink.keep(self);
        }
    }
}

impl AuditRecord<'_> {
    /// Reports the change, and writes its line. The log formatter quotes and escapes client-supplied text, so it cannot
    /// forge another field or line.
    pub fn log(&self) {
        let Self { role, original, from, protocol, method, path, change, status, error } = *self;
        let mut path = path.to_owned();
        if (400..500).contains(&status) && path.len() > MAX_REFUSED_PATH_BYTES {
            path.truncate(path.floor_char_boundary(MAX_REFUSED_PATH_BYTES));
            path.push('…');
        }
        // A refused request has changed nothing, and may contain anything. With 499, the outcome is unknown.
        let change = change.filter(|_| !(400..499).contains(&status));
        let fields = &[
            ("protocol", protocol),
            ("method", Some(method)),
            ("path", Some(path.as_str())),
            ("change", change),
            ("error", error),
        ];
        AuditReport { kind: AuditKind::Change, role, original, from, status, fields }.send();
        let role = role.map(logged_role);
        let original = original.map(logged_role);
        let from = from.map(|address| address.to_string());
        info!(target: "audit", role, original, from, protocol, method, path, status, error, change, "administrative change");
    }
}
