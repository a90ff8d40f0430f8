//! The defaults in which `hulse node` differs from a broker and a bookie.

use super::{Source, Values};

pub(super) const NODE_DEFAULTS: [(&str, &str); 9] = [
    ("managedLedgerDefaultEnsembleSize", "3"),
    ("managedLedgerDefaultWriteQuorum", "3"),
    ("bookkeeper_opportunisticStriping", "true"),
    ("autoRecoveryDaemonEnabled", "true"),
    ("gcWaitTime", "60000"),
    // The broker has 8080.
    ("httpServerPort", "8000"),
    // These are as on the standalone server that the node may have been.
    ("transactionCoordinatorEnabled", "true"),
    ("webSocketServiceEnabled", "true"),
    ("majorCompactionThreshold", "0.5"),
];

impl Values {
    /// Gives a key a value unless it has one.
    pub fn set_default(&mut self, key: &str, text: &str) {
        if self.text(key).is_none_or(str::is_empty) {
            self.insert(key.to_owned(), text, Source::Default);
        }
    }
}
