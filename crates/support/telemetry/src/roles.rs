//! How the roles of clients appear in the log of this process (`authenticationRoleLoggingAnonymizer`).

use std::sync::OnceLock;

static ANONYMIZER: OnceLock<fn(&str) -> String> = OnceLock::new();

/// Sets the function behind [`logged_role`]. Only the first call counts.
pub fn anonymize_roles(anonymizer: fn(&str) -> String) {
    ANONYMIZER.get_or_init(|| anonymizer);
}

/// Returns what stands for a client's role in a log line.
pub fn logged_role(role: &str) -> String {
    ANONYMIZER.get().map_or_else(|| role.to_owned(), |anonymize| anonymize(role))
}
