//! The audit log line that each administrative change over HTTP produces.

use std::net::SocketAddr;

use axum::http::{Method, StatusCode};
use telemetry::AuditRecord;

use crate::browsers::without_token;

/// A modifying request and its outcome. Read-only requests are not audited.
#[derive(Clone, Copy, Debug)]
pub struct AuditEvent<'a> {
    /// The authenticated role. `None` if authentication is disabled.
    pub role: Option<&'a str>,
    /// The original principal, on whose behalf a proxy acts.
    pub original: Option<&'a str>,
    pub from: Option<SocketAddr>,
    pub method: &'a Method,
    /// The path and query, which identify the operation and its object.
    pub path: &'a str,
    pub status: StatusCode,
}

impl AuditEvent<'_> {
    /// Returns whether requests with this method are read-only.
    pub fn is_read_only(method: &Method) -> bool {
        method.is_safe()
    }

    /// Writes the audit line, without the tokens in the query.
    pub fn log(&self) {
        self.log_change(None);
    }

    /// Like [`Self::log`], with the new values, which must contain no secret.
    pub fn log_change(&self, change: Option<&str>) {
        let Self { role, original, from, method, path, status } = *self;
        let (method, path, status) = (method.as_str(), &without_token(path), status.as_u16());
        AuditRecord { role, original, from, protocol: None, method, path, change, status, error: None }.log();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl Write for Log {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    /// Returns the log output for one event, in JSON if `json` is set.
    fn line(json: bool, change: AuditEvent<'_>) -> String {
        let log = Log::default();
        let writer = log.clone();
        let builder = tracing_subscriber::fmt().with_writer(move || writer.clone()).with_ansi(false).without_time();
        let note = || change.log();
        if json {
            tracing::subscriber::with_default(builder.json().flatten_event(true).finish(), note);
        } else {
            tracing::subscriber::with_default(builder.finish(), note);
        }
        let bytes = log.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn an_audit_line_has_role_address_request_and_status() {
        let change = AuditEvent {
            role: Some("ops"),
            original: None,
            from: Some(SocketAddr::from(([10, 0, 0, 5], 40000))),
            method: &Method::DELETE,
            path: "/admin/v2/tenants/acme?token=a.b.c&force=true&token=d",
            status: StatusCode::NO_CONTENT,
        };
        let expected = r#"INFO audit: administrative change role="ops" from="10.0.0.5:40000" method="DELETE" path="/admin/v2/tenants/acme?token=****&force=true&token=****" status=204"#;
        assert_eq!(line(false, change).trim(), expected);
    }

    #[test]
    fn only_the_path_of_a_refused_request_is_cut() {
        let path = format!("/{}", "ü".repeat(1000));
        for (status, logged) in [(StatusCode::NOT_FOUND, 127), (StatusCode::NO_CONTENT, 1000)] {
            let event =
                AuditEvent { role: None, original: None, from: None, method: &Method::PUT, path: &path, status };
            assert_eq!(line(false, event).matches('ü').count(), logged);
        }
    }

    #[test]
    fn a_role_name_cannot_forge_an_audit_line() {
        let forged = "eve\" status=204\n INFO audit: administrative change role=\"ops\"\r\u{1b}[2K\u{85}\u{2028}";
        let change = AuditEvent {
            role: Some(forged),
            original: Some(forged),
            from: None,
            method: &Method::POST,
            path: "/x",
            status: StatusCode::FORBIDDEN,
        };
        let text = line(false, change);
        assert_eq!(text.lines().count(), 1, "{text}");
        assert!(!text.trim_end().contains(char::is_control), "{text:?}");
        assert!(text.contains(r#"role="eve\" status=204\n"#) && text.ends_with("status=403\n"), "{text}");
        let json = line(true, change);
        assert_eq!(json.lines().count(), 1, "{json}");
        assert!(json.contains(r#"eve\" status=204\n"#), "{json}");
    }
}
