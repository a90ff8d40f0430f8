//! Decides which queues a message reaches. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use amq_protocol::types::{AMQPValue, FieldTable};
use runtime::HashMap;

use crate::codec::{as_integer, as_text};
use crate::exception::Exception;
use crate::records::{Binding, ExchangeKind, ExchangeSpec, invalid};

/// A queue or an exchange. They have separate names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Name {
    Queue(String),
    Exchange(String),
}

/// The exchanges and bindings of one virtual host.
#[derive(Default)]
pub(crate) struct Routes {
    pub(crate) exchanges: HashMap<String, ExchangeSpec>,
    /// By source and binding key: the destinations, each with the arguments of its bindings.
    from: HashMap<String, BTreeMap<String, Destinations>>,
    /// By destination: the sources and keys under which `from` has it.
    to: HashMap<Name, Vec<(String, String)>>,
}

type Destinations = BTreeMap<Name, Vec<FieldTable>>;

impl Routes {
    pub(crate) fn exchange(&self, name: &str) -> Option<&ExchangeSpec> {
        self.exchanges.get(name).or_else(|| ExchangeSpec::built_in(name))
    }

    /// Replaces the bindings that lead to `destination`.
    pub(crate) fn set_bindings(&mut self, destination: &Name, bindings: Vec<Binding>) {
        for (source, key) in self.to.remove(destination).unwrap_or_default() {
            let Some(keys) = self.from.get_mut(&source) else { continue };
            if let Some(destinations) = keys.get_mut(&key) {
                destinations.remove(destination);
                if destinations.is_empty() {
                    keys.remove(&key);
                }
            }
            if keys.is_empty() {
                self.from.remove(&source);
            }
        }
        for Binding { source, key, arguments } in bindings {
            self.to.entry(destination.clone()).or_default().push((source.clone(), key.clone()));
            let destinations = self.from.entry(source).or_default().entry(key).or_default();
            destinations.entry(destination.clone()).or_default().push(arguments);
        }
    }

    /// Returns the bindings that lead to `destination`.
    pub(crate) fn bindings_to(&self, destination: &Name) -> Vec<Binding> {
        let mut bindings = Vec::new();
        for (source, key) in BTreeSet::from_iter(self.to.get(destination).into_iter().flatten()) {
            let all = self.from[source][key][destination].iter().cloned();
            bindings.extend(all.map(|arguments| Binding { source: source.clone(), key: key.clone(), arguments }));
        }
        bindings
    }

    /// Returns what is bound to an exchange.
    pub(crate) fn destinations(&self, source: &str) -> BTreeSet<Name> {
        self.from.get(source).into_iter().flat_map(BTreeMap::values).flat_map(BTreeMap::keys).cloned().collect()
    }

    /// Returns the names of the queues that a message reaches, each once. Those that the default exchange names may
    /// not exist.
    pub(crate) fn route<'a>(&'a self, exchange: &'a str, keys: &[&'a str], headers: &FieldTable) -> Vec<&'a str> {
        let (mut queues, reaches_default) = self.follow_bindings(exchange, keys, headers);
        if reaches_default {
            queues.extend(keys);
        }
        queues.sort_unstable();
        queues.dedup();
        queues
    }

    /// Returns the names of the queues that a message reaches only through the default exchange, without a binding.
    pub(crate) fn route_unbound<'a>(&self, exchange: &str, keys: &[&'a str], headers: &FieldTable) -> Vec<&'a str> {
        let (bound, reaches_default) = self.follow_bindings(exchange, keys, headers);
        keys.iter().copied().filter(|key| reaches_default && !bound.contains(key)).collect()
    }

    /// Returns the queues that bindings lead to, and whether the message reaches the default exchange. That may be the
    /// alternate exchange of another one.
    fn follow_bindings<'a>(
        &'a self,
        exchange: &'a str,
        keys: &[&'a str],
        headers: &FieldTable,
    ) -> (Vec<&'a str>, bool) {
        let (mut queues, mut next) = (Vec::new(), Vec::new());
        if exchange.is_empty() {
            return (queues, true);
        }
        // Exchanges may be bound to each other in a cycle.
        let mut visited = BTreeSet::new();
        self.route_once(exchange, keys, headers, &mut queues, &mut next);
        while let Some(other) = next.pop() {
            if other != exchange && visited.insert(other) && !other.is_empty() {
                self.route_once(other, keys, headers, &mut queues, &mut next);
            }
        }
        (queues, visited.contains(""))
    }

    fn route_once<'a>(
        &'a self,
        exchange: &str,
        keys: &[&'a str],
        headers: &FieldTable,
        queues: &mut Vec<&'a str>,
        exchanges: &mut Vec<&'a str>,
    ) {
        let Some(spec) = self.exchange(exchange) else { return };
        let before = queues.len() + exchanges.len();
        let mut add = |name: &'a Name| match name {
            Name::Queue(name) => queues.push(name),
            Name::Exchange(name) => exchanges.push(name),
        };
        match (self.from.get(exchange), spec.kind) {
            (None, _) => {}
            (Some(bound), ExchangeKind::Direct) => {
                keys.iter().filter_map(|key| bound.get(*key)).flat_map(BTreeMap::keys).for_each(add);
            }
            (Some(bound), ExchangeKind::Fanout) => bound.values().flat_map(BTreeMap::keys).for_each(add),
            (Some(bound), ExchangeKind::Topic) => {
                let matching = bound.iter().filter(|(pattern, _)| keys.iter().any(|key| topic_matches(pattern, key)));
                matching.flat_map(|(_, destinations)| destinations.keys()).for_each(add);
            }
            (Some(bound), ExchangeKind::Headers) => {
                for (name, bindings) in bound.values().flatten() {
                    if bindings.iter().any(|arguments| headers_match(arguments, headers)) {
                        add(name);
                    }
                }
            }
        }
        if queues.len() + exchanges.len() == before {
            exchanges.extend(spec.alternate_exchange.as_deref());
        }
    }
}

/// Checks the arguments of a binding to a headers exchange.
pub(crate) fn check_match(arguments: &FieldTable) -> Result<(), Exception> {
    match arguments.inner().get("x-match").map(as_text) {
        None | Some(Some("all" | "any" | "all-with-x" | "any-with-x")) => Ok(()),
        Some(_) => Err(invalid("x-match", "expected all, any, all-with-x or any-with-x")),
    }
}

/// `*` stands for one word, and `#` for any number. Only the last `#` is ever tried again, so the time is at most the
/// product of the lengths.
fn topic_matches(pattern: &str, key: &str) -> bool {
    // The empty key has no word, not one empty word.
    fn words(text: &str) -> impl Iterator<Item = &str> + Clone {
        text.split('.').skip(usize::from(text.is_empty()))
    }
    let (mut pattern, mut key, mut retry) = (words(pattern), words(key), None);
    loop {
        let wanted = pattern.next();
        if wanted == Some("#") {
            retry = Some((pattern.clone(), key.clone()));
            continue;
        }
        match (wanted, key.next(), &mut retry) {
            (None, None, _) => return true,
            (Some(wanted), Some(word), _) if wanted == "*" || wanted == word => {}
            (_, Some(_), Some((after_hash, unmatched))) => {
                unmatched.next();
                (pattern, key) = (after_hash.clone(), unmatched.clone());
            }
            _ => return false,
        }
    }
}

fn headers_match(arguments: &FieldTable, headers: &FieldTable) -> bool {
    let mode = arguments.inner().get("x-match").and_then(as_text).unwrap_or("all");
    let counts = |name: &str| name != "x-match" && (mode.ends_with("-with-x") || !name.starts_with("x-"));
    let mut results = arguments.into_iter().filter(|(name, _)| counts(name.as_str())).map(|(name, wanted)| {
        headers.inner().get(name).is_some_and(|value| match as_integer(wanted) {
            Some(number) => as_integer(value) == Some(number),
            None => *wanted == AMQPValue::Void || wanted == value,
        })
    });
    if mode.starts_with("any") { results.any(|is_match| is_match) } else { results.all(|is_match| is_match) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{table, text_value};

    #[test]
    fn topic_patterns_agree_with_their_definition() {
        fn defined(pattern: &[&str], key: &[&str]) -> bool {
            match (pattern, key) {
                (["#", rest @ ..], _) => (0..=key.len()).any(|skipped| defined(rest, &key[skipped..])),
                ([wanted, rest @ ..], [word, more @ ..]) => (*wanted == "*" || wanted == word) && defined(rest, more),
                _ => pattern.is_empty() && key.is_empty(),
            }
        }
        let all = |words: &[&'static str]| {
            let mut lists = vec![vec![]];
            for at in 0..(0..4).map(|len| words.len().pow(len)).sum() {
                let longer: Vec<_> = words.iter().map(|word| [&lists[at][..], &[*word]].concat()).collect();
                lists.extend(longer);
            }
            lists.retain(|list| *list != [""]);
            lists
        };
        for pattern in all(&["a", "b", "*", "#"]) {
            for key in all(&["a", "b", ""]) {
                let (found, expected) = (topic_matches(&pattern.join("."), &key.join(".")), defined(&pattern, &key));
                assert_eq!(found, expected, "{pattern:?} {key:?}");
            }
        }
    }

    #[test]
    fn headers_match_by_mode() {
        let headers = table([("a", AMQPValue::ShortInt(1)), ("x-b", text_value("2"))]);
        let check = |mode: &str, name: &str, value, expected: bool| {
            let arguments = table([("x-match", text_value(mode)), ("a", AMQPValue::LongLongInt(1)), (name, value)]);
            assert_eq!(headers_match(&arguments, &headers), expected, "{mode} {name}");
        };
        check("all", "c", AMQPValue::Void, false);
        check("any", "c", AMQPValue::Void, true);
        check("all", "x-b", text_value("other"), true);
        check("all-with-x", "x-b", text_value("other"), false);
        check("all-with-x", "x-b", AMQPValue::Void, true);
    }

    #[test]
    fn cycles_end_and_the_alternate_exchange_gets_what_no_binding_takes() {
        let mut routes = Routes::default();
        let binding =
            |source: &str, key: &str| Binding { source: source.into(), key: key.into(), arguments: table([]) };
        let direct = ExchangeSpec::built_in("amq.direct").unwrap().clone();
        routes.exchanges.insert("x".into(), ExchangeSpec { alternate_exchange: Some("amq.fanout".into()), ..direct });
        routes.set_bindings(&Name::Exchange("x".into()), vec![binding("amq.topic", "#")]);
        routes.set_bindings(&Name::Exchange("amq.topic".into()), vec![binding("x", "k")]);
        routes.set_bindings(&Name::Queue("q".into()), vec![binding("x", "k"), binding("amq.topic", "k")]);
        routes.set_bindings(&Name::Queue("rest".into()), vec![binding("amq.fanout", "")]);
        assert_eq!(routes.route("x", &["k"], &table([])), ["q"]);
        assert_eq!(routes.route("x", &["other"], &table([])), ["rest"]);
        routes.set_bindings(&Name::Queue("q".into()), Vec::new());
        assert_eq!(routes.route("x", &["k"], &table([])), [""; 0]);
    }
}
