//! The line of the audit log that each administrative change produces, in whichever protocol it arrives.

use std::net::SocketAddr;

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
    /// The status code of HTTP, or the one that is closest to the outcome in another protocol.
    pub status: u16,
    /// The name of that protocol's error.
    pub error: Option<&'a str>,
}

impl AuditRecord<'_> {
    /// Writes the line. The log formatter quotes and escapes client-supplied text, so it cannot forge another field or
    /// line.
    pub fn log(&self) {
        let Self { role, original, from, protocol, method, path, status, error } = *self;
        let (from, mut path) = (from.map(|address| address.to_string()), path.to_owned());
        if (400..500).contains(&status) && path.len() > MAX_REFUSED_PATH_BYTES {
            path.truncate(path.floor_char_boundary(MAX_REFUSED_PATH_BYTES));
            path.push('…');
        }
        let (role, original) = (role.map(logged_role), original.map(logged_role));
        info!(target: "audit", role, original, from, protocol, method, path, status, error, "administrative change");
    }
}
