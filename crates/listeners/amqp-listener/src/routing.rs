//! Decides which queues a message reaches. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use amq_protocol::types::{AMQPValue, FieldTable};
use runtime::HashMap;

use crate::codec::{self, as_integer, as_text};
use crate::content::Content;
use crate::dead_letters::routing_keys;
use crate::exception::{Code, Exception};
use crate::hashing;
use crate::records::{Binding, BindingId, ExchangeKind, ExchangeSpec, invalid};

/// What a binding counts for in addition to its bytes.
const BINDING_OVERHEAD_BYTES: usize = 256;

/// A queue or an exchange. They have separate names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Name {
    Queue(String),
    Exchange(String),
}

/// What exchanges see of a message.
pub(crate) struct Routed<'a> {
    /// The exchange at which it starts.
    pub(crate) exchange: &'a str,
    pub(crate) keys: Vec<&'a str>,
    pub(crate) headers: &'a FieldTable,
    pub(crate) properties: &'a [u8],
}

/// The exchanges and bindings of one virtual host.
#[derive(Default)]
pub(crate) struct Routes {
    pub(crate) exchanges: HashMap<String, ExchangeSpec>,
    /// The alternate exchanges that policies give.
    by_policy: HashMap<String, String>,
    /// By source, binding key and destination.
    from: HashMap<String, BTreeMap<String, BTreeMap<Name, Bindings>>>,
    /// By destination, with the sum of [`bytes_of`].
    to: HashMap<Name, (Bindings, usize)>,
}

pub(crate) type Bindings = BTreeMap<BindingId, Arc<Binding>>;

impl Name {
    /// Returns `queue` or `exchange`, and the name.
    pub(crate) fn parts(&self) -> (&'static str, &str) {
        match self {
            Name::Queue(name) => ("queue", name),
            Name::Exchange(name) => ("exchange", name),
        }
    }
}

impl<'a> Routed<'a> {
    pub(crate) fn of(content: &'a Content, headers: &'a FieldTable) -> Routed<'a> {
        let keys = routing_keys(&content.routing_key, headers);
        Routed { exchange: &content.exchange, keys, headers, properties: &content.properties }
    }
}

impl Routes {
    pub(crate) fn exchange(&self, name: &str) -> Option<&ExchangeSpec> {
        self.exchanges.get(name).or_else(|| ExchangeSpec::built_in(name))
    }

    /// Notes the alternate exchange that a policy gives to an exchange.
    pub(crate) fn set_policy(&mut self, exchange: &str, alternate: Option<&str>) {
        self.by_policy.remove(exchange);
        self.by_policy.extend(alternate.map(|alternate| (exchange.to_owned(), alternate.to_owned())));
    }

    /// Replaces the bindings that lead to `destination`.
    pub(crate) fn set_bindings(&mut self, destination: &Name, bindings: Bindings) {
        let known = self.to.get(destination).into_iter().flat_map(|(all, _)| all.keys().copied());
        for id in Vec::from_iter(known.filter(|id| !bindings.contains_key(id))) {
            self.remove_binding(destination, id);
        }
        bindings.into_iter().for_each(|(id, binding)| self.add_binding(destination, id, binding));
    }

    pub(crate) fn add_binding(&mut self, destination: &Name, id: BindingId, binding: Arc<Binding>) {
        if self.binding(destination, id).is_none() {
            let (all, bytes) = self.to.entry(destination.clone()).or_default();
            *bytes += bytes_of(&binding);
            all.insert(id, binding.clone());
            let keys = self.from.entry(binding.source.clone()).or_default();
            keys.entry(binding.key.clone()).or_default().entry(destination.clone()).or_default().insert(id, binding);
        }
    }

    pub(crate) fn remove_binding(&mut self, destination: &Name, id: BindingId) -> Option<Arc<Binding>> {
        let (all, bytes) = self.to.get_mut(destination)?;
        let binding = all.remove(&id)?;
        *bytes -= bytes_of(&binding);
        if all.is_empty() {
            self.to.remove(destination);
        }
        let keys = self.from.get_mut(&binding.source)?;
        let destinations = keys.get_mut(&binding.key)?;
        destinations.get_mut(destination)?.remove(&id);
        if destinations[destination].is_empty() {
            destinations.remove(destination);
        }
        if destinations.is_empty() {
            keys.remove(&binding.key);
        }
        if keys.is_empty() {
            self.from.remove(&binding.source);
        }
        Some(binding)
    }

    pub(crate) fn binding(&self, destination: &Name, id: BindingId) -> Option<Arc<Binding>> {
        self.to.get(destination)?.0.get(&id).cloned()
    }

    /// Returns the bindings that lead to `destination`, by source and key.
    pub(crate) fn bindings_to(&self, destination: &Name) -> Vec<Arc<Binding>> {
        let mut all = Vec::from_iter(self.to.get(destination).into_iter().flat_map(|(all, _)| all.values().cloned()));
        all.sort_by(|one, other| (&one.source, &one.key).cmp(&(&other.source, &other.key)));
        all
    }

    pub(crate) fn bytes_of_bindings_to(&self, destination: &Name) -> usize {
        self.to.get(destination).map_or(0, |(_, bytes)| *bytes)
    }

    /// Returns the bindings of an exchange, by destination.
    pub(crate) fn bindings_from(&self, source: &str) -> BTreeMap<Name, BTreeSet<BindingId>> {
        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        for (destination, bindings) in self.from.get(source).into_iter().flat_map(BTreeMap::values).flatten() {
            all.entry(destination.clone()).or_default().extend(bindings.keys());
        }
        all
    }

    pub(crate) fn has_bindings_from(&self, source: &str) -> bool {
        self.from.contains_key(source)
    }

    /// Returns the names of the queues that a message reaches if no exchange delays it, each once. Those that the default
    /// exchange names may not exist.
    pub(crate) fn route<'a>(&'a self, message: &Routed<'a>) -> Vec<&'a str> {
        self.route_until(message, |_| false)
    }

    /// Like [`Self::route`], for a message that stops at delayed exchanges. Their names come second.
    pub(crate) fn route_delayed<'a>(&'a self, message: &Routed<'a>) -> (Vec<&'a str>, Vec<&'a str>) {
        let mut delaying = Vec::new();
        let queues = self.route_until(message, |name| {
            let is_delayed = self.exchange(name).is_some_and(|spec| spec.delayed);
            delaying.extend(is_delayed.then_some(name));
            is_delayed
        });
        (queues, delaying)
    }

    /// Returns the names of the queues that a message reaches only through the default exchange, without a binding.
    pub(crate) fn route_unbound<'a>(&'a self, message: &Routed<'a>) -> Vec<&'a str> {
        let (bound, reaches_default) = self.follow_bindings(message, |_| false);
        message.keys.iter().copied().filter(|key| reaches_default && !bound.contains(key)).collect()
    }

    fn route_until<'a>(&'a self, message: &Routed<'a>, stops_at: impl FnMut(&'a str) -> bool) -> Vec<&'a str> {
        let (mut queues, reaches_default) = self.follow_bindings(message, stops_at);
        if reaches_default {
            queues.extend(&message.keys);
        }
        queues.sort_unstable();
        queues.dedup();
        queues
    }

    /// Returns the queues that bindings lead to, and whether the message reaches the default exchange. That may be the
    /// alternate exchange of another one.
    fn follow_bindings<'a>(
        &'a self,
        message: &Routed<'a>,
        mut stops_at: impl FnMut(&'a str) -> bool,
    ) -> (Vec<&'a str>, bool) {
        let (exchange, mut queues, mut next) = (message.exchange, Vec::new(), Vec::new());
        if exchange.is_empty() || stops_at(exchange) {
            return (queues, exchange.is_empty());
        }
        // Exchanges may be bound to each other in a cycle.
        let mut visited = BTreeSet::new();
        self.route_once(exchange, message, &mut queues, &mut next);
        while let Some(other) = next.pop() {
            if other != exchange && visited.insert(other) && !other.is_empty() && !stops_at(other) {
                self.route_once(other, message, &mut queues, &mut next);
            }
        }
        (queues, visited.contains(""))
    }

    fn route_once<'a>(
        &'a self,
        exchange: &str,
        message: &Routed<'_>,
        queues: &mut Vec<&'a str>,
        exchanges: &mut Vec<&'a str>,
    ) {
        let (Some(spec), Routed { keys, headers, .. }) = (self.exchange(exchange), message) else { return };
        let before = queues.len() + exchanges.len();
        let mut add = |name: &'a Name| match name {
            Name::Queue(name) => queues.push(name),
            Name::Exchange(name) => exchanges.push(name),
        };
        match (self.from.get(exchange), spec.kind) {
            (None, _) => {}
            (Some(_), _) if spec.federated.as_ref().is_some_and(|downstream| !downstream.wants(headers)) => {}
            (Some(bound), ExchangeKind::Direct) => {
                keys.iter().filter_map(|key| bound.get(*key)).flat_map(BTreeMap::keys).for_each(add);
            }
            (Some(bound), ExchangeKind::Fanout) => bound.values().flat_map(BTreeMap::keys).for_each(add),
            (Some(bound), ExchangeKind::Topic) => {
                let matching = bound.iter().filter(|(pattern, _)| keys.iter().any(|key| topic_matches(pattern, key)));
                matching.flat_map(|(_, destinations)| destinations.keys()).for_each(add);
            }
            (Some(bound), ExchangeKind::ConsistentHash) => {
                let weights = bound.iter().filter_map(|(key, all)| Some((all, hashing::weight_of(key)?)));
                let destinations = weights.flat_map(|(all, weight)| all.keys().map(move |name| (name, weight)));
                hashing::choose(spec.hashed.as_ref(), message, destinations).into_iter().for_each(add);
            }
            (Some(bound), ExchangeKind::Headers) => {
                for (name, bindings) in bound.values().flatten() {
                    if bindings.values().any(|binding| headers_match(&binding.arguments, headers)) {
                        add(name);
                    }
                }
            }
        }
        if queues.len() + exchanges.len() == before {
            let given = self.by_policy.get(exchange).or(spec.alternate_exchange.as_ref());
            exchanges.extend(spec.declared_alternate().or(given.map(String::as_str)));
        }
    }
}

/// Checks a binding from an exchange of this type.
pub(crate) fn check_binding(kind: ExchangeKind, binding: &Binding) -> Result<(), Exception> {
    match (kind, binding.arguments.inner().get("x-match").map(as_text)) {
        (ExchangeKind::Headers, Some(mode)) if !matches!(mode, Some("all" | "any" | "all-with-x" | "any-with-x")) => {
            Err(invalid("x-match", "expected all, any, all-with-x or any-with-x"))
        }
        (ExchangeKind::ConsistentHash, _) if hashing::weight_of(&binding.key).is_none() => {
            Err(Code::PreconditionFailed.because(format!("the binding key '{}' must be a weight above 0", binding.key)))
        }
        _ => Ok(()),
    }
}

pub(crate) fn by_id(bindings: Vec<Binding>) -> Bindings {
    bindings.into_iter().map(|binding| (binding.id(), Arc::new(binding))).collect()
}

fn bytes_of(binding: &Binding) -> usize {
    BINDING_OVERHEAD_BYTES + binding.source.len() + binding.key.len() + codec::encode_table(&binding.arguments).len()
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
        let headers = &table([]);
        let message = |key| Routed { exchange: "x", keys: vec![key], headers, properties: &[] };
        let direct = ExchangeSpec::built_in("amq.direct").unwrap().clone();
        routes.exchanges.insert("x".into(), ExchangeSpec { alternate_exchange: Some("amq.fanout".into()), ..direct });
        routes.set_bindings(&Name::Exchange("x".into()), by_id(vec![binding("amq.topic", "#")]));
        routes.set_bindings(&Name::Exchange("amq.topic".into()), by_id(vec![binding("x", "k")]));
        routes.set_bindings(&Name::Queue("q".into()), by_id(vec![binding("x", "k"), binding("amq.topic", "k")]));
        routes.set_bindings(&Name::Queue("rest".into()), by_id(vec![binding("amq.fanout", "")]));
        assert_eq!(routes.route(&message("k")), ["q"]);
        assert_eq!(routes.route(&message("other")), ["rest"]);
        routes.set_bindings(&Name::Queue("q".into()), by_id(Vec::new()));
        assert_eq!(routes.route(&message("k")), [""; 0]);
    }
}
