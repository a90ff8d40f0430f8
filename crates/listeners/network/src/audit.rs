//! Records the administrative changes of a binary protocol in the audit log that the REST API also writes.

use authorization::Caller;
use telemetry::AuditRecord;

/// The status of a change that was abandoned with its connection. It may have taken effect.
const DISCONNECTED: u16 = 499;

/// The audit log, as the listener of one protocol writes it.
#[derive(Clone, Copy, Debug)]
pub struct AuditLog {
    protocol: &'static str,
}

/// A change in progress. Its record is written when it is dropped, so a client cannot avoid that by disconnecting.
#[must_use]
pub struct AuditedChange {
    /// The object of the change.
    pub path: String,
    change: Option<String>,
    protocol: &'static str,
    caller: Caller,
    method: &'static str,
    status: u16,
    error: Option<String>,
    is_dry_run: bool,
}

/// An error of a protocol that can end an administrative change.
pub trait AuditedError {
    /// Returns the closest status code of HTTP, which is 403 for a missing permission, and the name of the error.
    fn outcome(&self) -> (u16, String);
}

impl AuditLog {
    pub fn of(protocol: &'static str) -> AuditLog {
        AuditLog { protocol }
    }

    /// Call it before the permission is checked, so that refused changes are recorded too. `method` is the protocol's
    /// name of the request.
    pub fn begin(self, caller: &Caller, method: &'static str, path: String) -> AuditedChange {
        let (protocol, caller) = (self.protocol, caller.clone());
        AuditedChange {
            path,
            change: None,
            protocol,
            caller,
            method,
            status: DISCONNECTED,
            error: None,
            is_dry_run: false,
        }
    }
}

impl AuditedChange {
    /// Adds the new values, which must contain no secret.
    pub fn with_change(mut self, change: String) -> AuditedChange {
        self.change = Some(change);
        self
    }

    /// Writes no record if the request only asks whether the change would be valid.
    pub fn unless(mut self, is_dry_run: bool) -> AuditedChange {
        self.is_dry_run = is_dry_run;
        self
    }

    /// Writes the record, and passes the result on.
    pub fn end<T, E: AuditedError>(mut self, result: Result<T, E>) -> Result<T, E> {
        let (status, error) = result.as_ref().err().map(E::outcome).unzip();
        (self.status, self.error) = (status.unwrap_or(200), error);
        result
    }
}

impl Drop for AuditedChange {
    fn drop(&mut self) {
        let record = AuditRecord {
            role: self.caller.role(),
            original: self.caller.original_principal(),
            from: self.caller.address(),
            protocol: Some(self.protocol),
            method: self.method,
            path: &self.path,
            change: self.change.as_deref(),
            status: self.status,
            error: self.error.as_deref(),
        };
        if !self.is_dry_run {
            record.log();
        }
    }
}
