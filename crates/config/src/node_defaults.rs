//! The defaults in which `hulse node` differs from a broker and a bookie.

use super::{Source, Values};

const NODE_DEFAULTS: [(&str, &str); 9] = [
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
    pub(super) fn set_node_defaults(&mut self) {
        NODE_DEFAULTS.iter().for_each(|(key, text)| self.set_default(key, text));
        // The bookie then uses tlsKeyStore and tlsTrustStore, so the broker must not refuse them for having no effect.
        if self.text("tlsProviderFactoryClass").is_some_and(|class| !class.is_empty()) {
            self.set_default("tlsEnabledWithKeyStore", "false");
        }
    }

    /// Whether the user has given the key a value.
    pub fn is_chosen(&self, key: &str) -> bool {
        self.text(key).is_some_and(|text| !text.is_empty()) && !matches!(self.source(key), Source::Default)
    }

    /// Gives a key a value unless it has one.
    pub fn set_default(&mut self, key: &str, text: &str) {
        if self.text(key).is_none_or(str::is_empty) {
            self.insert(key.to_owned(), text, Source::Default);
        }
    }
}
