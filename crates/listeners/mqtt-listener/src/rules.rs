//! Mapping rules, which put the messages of many MQTT names into one topic, with the name as their key. No I/O.

mod stored;

use std::sync::Arc;

use broker::api::{Domain, TopicName};
use mqtt_proto::topic;

pub(crate) use self::stored::{Partitioning, RuleChange, RuleText, StoredRules};
use crate::names::{self, Filter, Scope, path_of};

/// One version of the rules. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Rules(Arc<Version>);

#[derive(Debug, Default)]
struct Version {
    stored: StoredRules,
    /// The rules in the order in which they are tried, and those that a change is about to make of them.
    current: Vec<Rule>,
    next: Vec<Rule>,
    retired: Vec<Rule>,
}

/// The first mapping rule that cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("`{text}` is not FILTER=TOPIC for persistent names, such as sensors/#=sensors")]
pub struct InvalidRule {
    pub text: String,
}

#[derive(Clone, Debug)]
pub(crate) struct Rule {
    scope: Scope,
    filter: String,
    pub(crate) target: TopicName,
    pub(crate) partitioning: Partitioning,
    /// The full MQTT name of the target.
    pub(crate) name: String,
}

impl Rules {
    /// Parses `FILTER=TOPIC,…`. The topic is in the namespace of its filter.
    pub fn parse(text: &str, default: &Scope) -> Result<Rules, InvalidRule> {
        let parse = |text: &str| {
            let (filter, topic) = text.rsplit_once('=').ok_or_else(|| InvalidRule { text: text.to_owned() })?;
            RuleText::new(filter.trim(), topic.trim(), Partitioning::Client, default)
        };
        let texts = text.split(',').map(str::trim).filter(|text| !text.is_empty()).map(parse);
        Rules::of(StoredRules::of_key(texts.collect::<Result<_, _>>()?))
    }

    pub(crate) fn of(stored: StoredRules) -> Result<Rules, InvalidRule> {
        let earlier = [&stored.rules[..], &stored.retired].concat();
        let next =
            stored.change.as_ref().map(|change| expand(&change.rules, &earlier)).transpose()?.unwrap_or_default();
        let (current, retired) = (expand(&stored.rules, &stored.retired)?, expand(&stored.retired, &[])?);
        Ok(Rules(Arc::new(Version { stored, current, next, retired })))
    }

    pub(crate) fn stored(&self) -> &StoredRules {
        &self.0.stored
    }

    pub(crate) fn version(&self) -> u64 {
        self.0.stored.version
    }

    /// Whether the messages of a name must wait, because it is changing its topic or partition.
    #[inline]
    pub(crate) fn is_moving(&self, name: &str, default: &Scope) -> bool {
        self.0.stored.change.as_ref().is_some_and(|change| change.is_switching)
            && default.split(name).is_some_and(|(scope, path)| {
                let place = |rules| first_match(rules, &scope, path).map(|rule| (&rule.target, rule.partitioning));
                place(&self.0.current) != place(&self.0.next)
            })
    }

    /// Whether a change is in progress in a namespace.
    pub(crate) fn changes(&self, namespace: &str) -> bool {
        self.stored().change.as_ref().is_some_and(|new| differ_in(namespace, &new.rules, &self.stored().rules))
    }

    /// Whether these rules, or the change in progress, may store a name of a namespace elsewhere than `earlier` ones did.
    pub(crate) fn may_move_names(&self, namespace: &str, earlier: &Rules) -> bool {
        self.changes(namespace)
            || differ_in(namespace, &self.stored().rules, &earlier.stored().rules)
            || differ_in(namespace, &self.stored().retired, &earlier.stored().retired)
    }

    /// Returns the rule for a name, and the name's path.
    #[inline]
    pub(crate) fn of_name<'a>(&self, name: &'a str, default: &Scope) -> Option<(&Rule, &'a str)> {
        if self.0.current.is_empty() {
            return None;
        }
        // This spares the usual name a copy of its scope, whose reference count all threads share.
        if !name.contains(':') {
            return Some((self.of_path(default, name).filter(|_| names::is_within_limits(name))?, name));
        }
        let (scope, path) = default.split(name)?;
        Some((self.of_path(&scope, path)?, path))
    }

    pub(crate) fn of_path(&self, scope: &Scope, path: &str) -> Option<&Rule> {
        first_match(&self.0.current, scope, path)
    }

    /// Returns the topic that stores the messages of a path.
    pub(crate) fn topic(&self, scope: &Scope, path: &str) -> Option<TopicName> {
        self.of_path(scope, path).map(|rule| rule.target.clone()).or_else(|| scope.topic(path))
    }

    /// Returns the paths of the targets that may have messages for a filter.
    pub(crate) fn targets_of(&self, filter: &Filter) -> impl Iterator<Item = String> {
        let is_read = move |rule: &&Rule| rule.scope == filter.scope && overlap(&rule.filter, filter.path());
        self.all().filter(is_read).filter_map(|rule| path_of(&rule.target))
    }

    /// Whether some target may have messages for a filter.
    pub(crate) fn maps(&self, filter: &Filter) -> bool {
        self.targets_of(filter).next().is_some()
    }

    /// Whether a topic or partition may have messages for a filter.
    pub(crate) fn filter_reads(&self, filter: &Filter, topic: &TopicName) -> bool {
        let Scope { domain, namespace } = &filter.scope;
        *domain == topic.domain() && namespace.as_str() == topic.namespace_str() && self.reads(filter.path(), topic)
    }

    pub(crate) fn is_target(&self, topic: &TopicName) -> bool {
        self.leading_to(topic).next().is_some()
    }

    /// Whether a topic or partition may have messages for the path of a filter in its scope.
    pub(crate) fn reads(&self, filter: &str, topic: &TopicName) -> bool {
        self.leading_to(topic).any(|rule| overlap(&rule.filter, filter))
            || path_of(topic).is_some_and(|path| names::matches(filter, &path))
    }

    /// Returns the path that the key of a message in a target names. A producer of that topic cannot publish under the
    /// names that have only ever been in other topics.
    pub(crate) fn path_in<'a>(&self, topic: &TopicName, key: &'a [u8]) -> Option<&'a str> {
        let path =
            str::from_utf8(key).ok().filter(|path| topic::is_valid_name(path) && names::is_within_limits(path))?;
        let own = self.leading_to(topic).next()?;
        let leads_here = |rules| first_match(rules, &own.scope, path).is_some_and(|rule| rule.target == own.target);
        let Version { current, next, retired, .. } = &*self.0;
        (leads_here(current) || leads_here(next) || retired.chunks(1).any(leads_here)).then_some(path)
    }

    /// Returns the name of the Pulsar subscription of a shared filter. Its consumers acknowledge what they do not want,
    /// so on a target only the same filters share one.
    pub(crate) fn group_of(&self, filter: &Filter, topic: &TopicName) -> Option<Arc<str>> {
        let group = filter.group.clone()?;
        Some(if self.is_target(topic) { format!("{group}/{}", filter.path()).into() } else { group })
    }

    fn all(&self) -> impl Iterator<Item = &Rule> {
        self.0.current.iter().chain(&self.0.next).chain(&self.0.retired)
    }

    fn leading_to(&self, topic: &TopicName) -> impl Iterator<Item = &Rule> {
        self.all().filter(move |rule| {
            let rest = topic.as_str().strip_prefix(rule.target.as_str());
            rest.is_some_and(|rest| rest.is_empty() || rest.strip_prefix("-partition-").is_some_and(is_number))
        })
    }
}

impl RuleText {
    pub(crate) fn new(
        filter: &str,
        topic: &str,
        partition_by: Partitioning,
        default: &Scope,
    ) -> Result<RuleText, InvalidRule> {
        let text =
            RuleText::full_filter(filter, default).map(|filter| RuleText { filter, topic: topic.into(), partition_by });
        text.filter(|text| Rule::of(text).is_ok()).ok_or_else(|| InvalidRule { text: format!("{filter}={topic}") })
    }

    /// Returns a filter with its scope, if a rule can have it.
    pub(crate) fn full_filter(text: &str, default: &Scope) -> Option<String> {
        let filter = Filter::parse(text.to_owned(), default).ok().filter(Filter::is_routable)?;
        Some(format!("{}{}", filter.scope, filter.path()))
    }
}

impl Rule {
    pub(crate) fn of(RuleText { filter, topic: path, partition_by }: &RuleText) -> Result<Rule, InvalidRule> {
        let is_plain = topic::is_valid_name(path) && names::is_within_limits(path) && !path.contains('/');
        let rule = Scope::strip(filter).flatten().and_then(|(scope, filter)| {
            let is_valid = is_plain && topic::is_valid_filter(filter) && scope.domain == Domain::Persistent;
            let (target, name) = (scope.topic(path).filter(|_| is_valid)?, format!("{scope}{path}"));
            Some(Rule { filter: filter.to_owned(), scope, target, partitioning: *partition_by, name })
        });
        rule.ok_or_else(|| InvalidRule { text: format!("{filter}={path}") })
    }
}

/// Puts a rule for the name of each target first, also of an `earlier` one, so that this name always leads there.
fn expand(texts: &[RuleText], earlier: &[RuleText]) -> Result<Vec<Rule>, InvalidRule> {
    let own = |text: &RuleText| Ok(Rule { filter: text.topic.clone(), ..Rule::of(text)? });
    texts.iter().chain(earlier).map(own).chain(texts.iter().map(Rule::of)).collect()
}

fn differ_in(namespace: &str, one: &[RuleText], other: &[RuleText]) -> bool {
    let scope = format!("persistent://{namespace}/");
    let is_there = |rule: &&RuleText| rule.filter.starts_with(&scope);
    one.iter().filter(is_there).ne(other.iter().filter(is_there))
}

fn first_match<'a>(rules: &'a [Rule], scope: &Scope, path: &str) -> Option<&'a Rule> {
    rules.iter().find(|rule| rule.scope == *scope && names::matches(&rule.filter, path))
}

fn is_number(text: &str) -> bool {
    text.parse::<u32>().is_ok()
}

/// Whether some name may match both filters.
pub(crate) fn overlap(one: &str, other: &str) -> bool {
    let (mut one, mut other) = (one.split('/'), other.split('/'));
    loop {
        match (one.next(), other.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || a == "+" || b == "+" => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::{all_filters, default_scope};

    #[test]
    fn the_first_rule_that_matches_decides_in_both_directions() {
        let scope = default_scope();
        let rules = Rules::parse("s/+/alarm=alarms, s/#=s,+=flat,persistent://t/ns/#=all", &scope).unwrap();
        for (path, local) in
            [("s/1/alarm", "alarms"), ("s/1", "s"), ("x", "flat"), ("alarms", "alarms"), ("x/1", "x%2F1")]
        {
            assert_eq!(rules.topic(&scope, path).unwrap().local_name(), local, "{path}");
        }
        assert_eq!(rules.of_name("persistent://t/ns/a/b", &scope).unwrap().0.name, "persistent://t/ns/all");
        let partition = scope.topic("s").unwrap().partition(2);
        let paths = ["s/1", "s/1/alarm", "x/1", "s/#"].map(|key| rules.path_in(&partition, key.as_bytes()));
        assert_eq!(paths, [Some("s/1"), None, None, None]);
        assert_eq!(["+/1", "x/#"].map(|filter| rules.reads(filter, &partition)), [true, false]);
        for text in
            ["a", "a=", "=t", "a/#/b=t", "a=t/u", "$share/g/a=t", "a=__change_events", "non-persistent://t/n/a=t"]
        {
            assert!(Rules::parse(text, &scope).is_err(), "{text}");
        }
    }

    #[test]
    fn a_change_moves_names_only_in_its_namespaces() {
        let parse = |text| Rules::parse(text, &default_scope()).unwrap();
        let (old, new) = (parse("a/#=a,persistent://t/ns/#=one"), parse("persistent://t/ns/#=two,a/#=a"));
        let change = RuleChange { rules: new.stored().rules.clone(), configured: Vec::new(), is_switching: false };
        let mut stored = old.stored().clone();
        stored.change = Some(change);
        let during = Rules::of(stored).unwrap();
        for (rules, earlier, moves) in [(&during, &old, true), (&new, &during, true), (&old, &during, false)] {
            let namespaces = ["t/ns", "t/n", "public/default"];
            assert_eq!(namespaces.map(|namespace| rules.may_move_names(namespace, earlier)), [moves, false, false]);
        }
    }

    #[test]
    fn filters_overlap_if_a_name_matches_both() {
        let (filters, names) = all_filters();
        for (one, other) in filters.iter().flat_map(|one| filters.iter().map(move |other| (one, other))) {
            let expected = names.iter().any(|name| topic::matches(one, name) && topic::matches(other, name));
            assert_eq!(overlap(one, other), expected, "{one} {other}");
        }
    }
}
