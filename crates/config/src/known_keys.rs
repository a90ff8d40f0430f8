//! All keys that the binary knows: those of this crate, those of Pulsar, and those that its listeners bring.

use super::{ProcessKind, broker_ignored, pulsar_keys};

/// The keys of the listener of one protocol.
#[derive(Clone, Copy, Debug)]
pub struct ListenerKeys {
    /// The rows of its [`keys!`](crate::keys!) table.
    pub rows: &'static [[&'static str; 4]],
    /// Keys of the protocol's plugin for Pulsar that have no effect, or prefixes of such keys, each group with the reason.
    pub ignored: &'static [(&'static [&'static str], &'static str)],
}

/// The keys of this crate together with those of some listeners. Every process knows the listeners' keys, so that it can
/// tell them from mistyped ones, but only a broker uses them.
#[derive(Clone, Debug, Default)]
pub struct KnownKeys {
    pub listeners: Vec<ListenerKeys>,
}

impl KnownKeys {
    /// Returns the keys that a process uses, each as key, default, unit and description.
    pub fn rows(&self, process: ProcessKind) -> Vec<[&'static str; 4]> {
        let mut rows = process.rows();
        rows.extend(self.listener_rows().filter(|_| process.has_listeners()));
        rows
    }

    pub fn is_used(&self, process: ProcessKind, key: &str) -> bool {
        process.uses_key(key) || process.has_listeners() && self.is_of_listener(key)
    }

    /// Returns whether Pulsar, BookKeeper, a listener or the plugin that it replaces has this key.
    pub(crate) fn contains(&self, key: &str) -> bool {
        pulsar_keys::contains(key) || self.is_of_listener(key) || self.ignored_by_listener(key).is_some()
    }

    /// Returns the reason why a broker ignores `key`, or `None` if no specific reason is known.
    pub(crate) fn ignored(&self, key: &str) -> Option<&'static str> {
        self.ignored_by_listener(key).or_else(|| broker_ignored::reason(key))
    }

    fn listener_rows(&self) -> impl Iterator<Item = [&'static str; 4]> {
        self.listeners.iter().flat_map(|keys| keys.rows).copied()
    }

    fn is_of_listener(&self, key: &str) -> bool {
        self.listener_rows().any(|row| row[0] == key)
    }

    fn ignored_by_listener(&self, key: &str) -> Option<&'static str> {
        let mut groups = self.listeners.iter().flat_map(|keys| keys.ignored);
        groups.find(|(prefixes, _)| prefixes.iter().any(|prefix| key.starts_with(prefix))).map(|(_, why)| *why)
    }
}

impl ProcessKind {
    /// Returns whether the process serves protocols other than Pulsar's.
    pub fn has_listeners(self) -> bool {
        matches!(self, ProcessKind::Standalone | ProcessKind::Broker | ProcessKind::Node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Values;

    #[test]
    fn every_process_knows_the_keys_of_a_listener_and_brokers_use_them() {
        let keys =
            ListenerKeys { rows: &[["sixthPort", "6", "port", "Its port."]], ignored: &[(&["sixthOld"], "it is old")] };
        let known = KnownKeys { listeners: vec![keys] };
        let read = |process| {
            let variables = ["sixthPort", "sixthOldWay", "seventhPort"].map(|name| (name.to_owned(), "7".to_owned()));
            Values::collect_known(known.clone(), process, None, variables.into_iter(), &[]).unwrap()
        };
        let (old, broker) = ("sixthOldWay has no effect: it is old", read(ProcessKind::Broker));
        assert_eq!(broker.warnings(), [old]);
        assert_eq!(broker.effective_lines(false), ["# environment variable sixthPort", "sixthPort=7"]);
        let elsewhere = "sixthPort has no effect: it is used only by `hulse standalone`, `hulse broker`";
        assert_eq!(read(ProcessKind::Proxy).warnings(), [old, elsewhere]);
        assert!(known.explain("sixthPort").unwrap().contains("standalone, broker: Its port."));
    }
}
