//! Parses a command line (`[GLOBAL OPTIONS] GROUP VERB …`) into a verb and its values, following the rules of
//! `pulsar-admin`'s parser. A verb is a subcommand, such as `list` in the group `topics`.

use std::collections::BTreeMap;
use std::fmt;

use cli_tools::{is_short_name, topic_in_home};
use pulsar_proto::{NamespaceName, TopicName};
use serde_json::Value;

use crate::failure::Failure;
use crate::help;
use crate::table::{Opt, Verb, groups};
use crate::values::{self, Kind};

/// The global options. They precede the group name; all but those for TLS and authentication may also follow it.
#[derive(Default)]
pub(crate) struct GlobalOptions {
    /// The values by option name. A flag has the value `true`.
    pub(crate) options: BTreeMap<&'static str, String>,
}

impl GlobalOptions {
    /// Reads the global option `word`, taking its value from `rest` if it needs one. Returns `false` if there is no
    /// such option.
    pub(crate) fn read<'w>(
        &mut self,
        word: &'w str,
        rest: &mut impl Iterator<Item = &'w str>,
    ) -> Result<bool, Failure> {
        let (name, value) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
        let Some((name, takes_value, _)) = GLOBAL_OPTIONS.iter().find(|option| option.0 == name) else {
            return Ok(false);
        };
        let value = match value {
            Some(value) => value,
            None if *takes_value => rest.next().ok_or_else(|| Failure::Usage(format!("`{name}` needs a value")))?,
            None => "true",
        };
        self.options.insert(name, value.to_owned());
        Ok(true)
    }

    /// Like [`GlobalOptions::read`], for a word after the group name. The options for TLS and authentication are
    /// refused there, because `clusters create` has options of nearly the same names, which mean something else.
    fn read_late<'w>(&mut self, word: &'w str, rest: &mut impl Iterator<Item = &'w str>) -> Result<bool, Failure> {
        let is_global = self.read(word, rest)?;
        if is_global && (word.starts_with("--auth-") || word.starts_with("--tls-")) {
            return Err(Failure::Usage(format!("`{}` must come before the group name", option_name(word))));
        }
        Ok(is_global)
    }
}

/// Shows only the option names, because a value may be a secret.
impl fmt::Debug for GlobalOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.options.keys()).finish()
    }
}

/// The global options as (name, whether it takes a value, help text).
pub(crate) const GLOBAL_OPTIONS: [(&str, bool, &str); 11] = [
    ("--admin-url", true, "HTTP address of a broker or proxy (default: from client.conf, else http://localhost:8080)"),
    (
        "--conf-file",
        true,
        "Configuration file in client.conf format (default: $PULSAR_CLIENT_CONF, then conf/client.conf)",
    ),
    ("--context", true, "Use a cluster that `hulse context` lists (default: $HULSE_CONTEXT, then the current context)"),
    ("--auth-plugin", true, "Authentication plugin: token, basic, tls, oauth2, or Pulsar's class name"),
    ("--auth-params", true, "Authentication parameters, such as token:TEXT or file:///PATH"),
    ("--request-timeout", true, "Request timeout in seconds (default 300)"),
    ("--tls-allow-insecure", false, "Do not verify the server's TLS certificate (insecure; for testing only)"),
    ("--tls-trust-cert-path", true, "File with the trusted CA certificates"),
    ("--tls-enable-hostname-verification", false, "Verify that the server's TLS certificate matches its host name"),
    ("--tls-provider", true, "Accepted for compatibility and ignored"),
    ("--output", true, "Output format: text (as pulsar-admin prints it), json (one document) or table"),
];

/// The action that a command line requests.
#[derive(Debug)]
pub(crate) enum ParsedCommand {
    Version,
    Help(String),
    Run(GlobalOptions, Box<Invocation>),
}

/// A verb together with the values of its options and arguments.
#[derive(Debug)]
pub(crate) struct Invocation {
    /// The main name of the verb's group.
    pub(crate) group: &'static str,
    pub(crate) verb: Verb,
    /// The values by option or argument name. Only those that were given or have a default are present.
    pub(crate) values: BTreeMap<&'static str, Value>,
    /// The topics among the values that were given without a namespace, as they were typed.
    pub(crate) short_topics: BTreeMap<&'static str, String>,
    /// The namespace of short topic names, unless it is `public/default`.
    pub(crate) home: Option<NamespaceName>,
}

impl Invocation {
    /// Returns the string value of `name`, or an empty string if it has none.
    pub(crate) fn text(&self, name: &str) -> &str {
        self.values.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns whether the flag `name` is set.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.values.get(name) == Some(&Value::Bool(true))
    }

    /// Returns the topic given as the verb's argument.
    pub(crate) fn topic(&self) -> Result<TopicName, Failure> {
        let name = if self.values.contains_key("persistent") { "persistent" } else { "topic" };
        values::topic(self.text(name)).map_err(Failure::Usage)
    }

    /// Returns the topic that a name means for the caller.
    pub(crate) fn named(&self, typed: &str) -> Result<TopicName, Failure> {
        topic_in_home(typed, self.home.as_ref()).map_err(|error| Failure::Usage(error.to_string()))
    }

    /// Returns whether a topic of the verb may depend on the caller's home.
    pub(crate) fn has_short_topic(&self) -> bool {
        // The argument of `topics delete` is a name, a pattern or a file of names.
        let deleted = self.values.get("topics").and_then(Value::as_str);
        !self.short_topics.is_empty() || deleted.is_some_and(|text| self.flag("from-file") || is_short_name(text))
    }

    /// Makes the short topic names mean the topics in the caller's home.
    pub(crate) fn move_into(&mut self, home: NamespaceName) -> Result<(), Failure> {
        self.home = Some(home);
        for (key, typed) in &self.short_topics {
            let topic = self.named(typed)?;
            self.values.insert(key, topic.as_str().into());
        }
        Ok(())
    }
}

/// Parses the arguments after `hulse admin`. `now_ms` is the Unix time in milliseconds, used to resolve relative times
/// such as "an hour ago".
pub(crate) fn parse(arguments: &[String], now_ms: i64) -> Result<ParsedCommand, Failure> {
    let mut words = arguments.iter().map(String::as_str);
    let mut global_options = GlobalOptions::default();
    let group = loop {
        let Some(word) = words.next() else { return Ok(ParsedCommand::Help(help::text(None, None))) };
        match word {
            "-h" | "--help" | "help" => return Ok(ParsedCommand::Help(help::text(None, None))),
            "-v" | "--version" => return Ok(ParsedCommand::Version),
            _ if word.starts_with('-') => {
                if !global_options.read(word, &mut words)? {
                    return Err(unknown(
                        "option",
                        option_name(word),
                        None,
                        GLOBAL_OPTIONS.iter().map(|option| option.0),
                    ));
                }
            }
            _ => break word,
        }
    };
    let mut all = groups();
    let Some(at) = all.iter().position(|known| known.names.contains(&group)) else {
        let verbs =
            all.iter().filter(|known| known.verbs().iter().any(|verb| verb.names.iter().any(|name| name == group)));
        if let Some(owner) = verbs.map(|known| known.names[0]).next() {
            return Err(Failure::Usage(format!("`{group}` belongs to a group: did you mean `{owner} {group}`?")));
        }
        return Err(unknown("group", group, None, all.iter().flat_map(|known| known.names.iter().copied())));
    };
    let group = all.swap_remove(at);
    let mut verbs = group.verbs();
    let word = loop {
        let Some(word) = words.next() else { return Ok(ParsedCommand::Help(help::text(Some(&group), None))) };
        if !global_options.read_late(word, &mut words)? {
            break word;
        }
    };
    if matches!(word, "-h" | "--help" | "help") {
        return Ok(ParsedCommand::Help(help::text(Some(&group), None)));
    }
    let Some(at) = verbs.iter().position(|verb| verb.names.iter().any(|name| name == word)) else {
        let names = verbs.iter().flat_map(|verb| verb.names.iter().map(String::as_str));
        return Err(unknown("verb", word, Some(group.names[0]), names));
    };
    let verb = verbs.swap_remove(at);
    let words: Vec<&str> = words.collect();
    let is_own = |name: &str| verb.options.iter().any(|option| option.names.contains(&name));
    if words.iter().take_while(|word| **word != "--").any(|word| matches!(*word, "-h" | "--help") && !is_own(word)) {
        return Ok(ParsedCommand::Help(help::text(Some(&group), Some(&verb))));
    }
    let mut parser = VerbParser { verb: &verb, now_ms, values: BTreeMap::new(), short_topics: BTreeMap::new() };
    parser.run(&words, &mut global_options)?;
    let VerbParser { values, short_topics, .. } = parser;
    let invocation = Invocation { group: group.names[0], verb, values, short_topics, home: None };
    Ok(ParsedCommand::Run(global_options, Box::new(invocation)))
}

/// An option matched on the command line.
struct MatchedOption<'a, 'w> {
    option: &'a Opt,
    /// `false` if the option was given by its negated name.
    is_on: bool,
    /// The value given in the same word, as in `--name=value`.
    attached: Option<&'w str>,
}

/// Parses the words that follow a verb into the values of its options and arguments.
struct VerbParser<'a> {
    verb: &'a Verb,
    now_ms: i64,
    values: BTreeMap<&'static str, Value>,
    short_topics: BTreeMap<&'static str, String>,
}

impl<'a> VerbParser<'a> {
    fn run(&mut self, words: &[&str], global_options: &mut GlobalOptions) -> Result<(), Failure> {
        let mut words = words.iter().copied();
        let mut arguments = Vec::new();
        while let Some(word) = words.next() {
            if word == "--" {
                arguments.extend(words.by_ref());
                break;
            }
            let Some(found) = self.option(word) else {
                if global_options.read_late(word, &mut words)? {
                    continue;
                }
                if word.starts_with('-') && word.len() > 1 {
                    let names =
                        self.verb.options.iter().flat_map(|option| option.names.iter().chain(&option.off).copied());
                    return Err(unknown("option", option_name(word), Some(&self.verb.names[0]), names));
                }
                arguments.push(word);
                continue;
            };
            let text = match found.attached {
                Some(text) => text,
                None if found.option.kind.takes_value() => {
                    words.next().ok_or_else(|| Failure::Usage(format!("`{word}` needs a value")))?
                }
                None => "true",
            };
            self.set(&found, word, text)?;
        }
        self.arguments(&arguments)?;
        self.defaults()
    }

    fn note_short_topic(&mut self, key: &'static str, kind: Kind, text: &str) {
        if matches!(kind, Kind::Topic | Kind::Persistent) && is_short_name(text) {
            self.short_topics.insert(key, text.to_owned());
        }
    }

    /// Matches `--name`, `--name=value`, and for one-letter names `-nvalue`.
    fn option<'w>(&self, word: &'w str) -> Option<MatchedOption<'a, 'w>> {
        let by_name = |name: &str, attached| {
            self.verb.options.iter().find_map(|option| {
                let is_on = option.names.contains(&name);
                (is_on || option.off.contains(&name)).then_some(MatchedOption { option, is_on, attached })
            })
        };
        let with_value = || word.split_once('=').and_then(|(name, value)| by_name(name, Some(value)));
        let short = || {
            let (name, value) = word.split_at_checked(2).filter(|_| !word.starts_with("--"))?;
            by_name(name, Some(value)).filter(|found| found.option.kind.takes_value())
        };
        by_name(word, None).or_else(with_value).or_else(short)
    }

    fn set(&mut self, found: &MatchedOption<'_, '_>, word: &str, text: &str) -> Result<(), Failure> {
        let MatchedOption { option, is_on, .. } = found;
        let key = option.key();
        let name = option_name(word);
        let value = option.kind.read(text, self.now_ms);
        let value = value.map_err(|reason| Failure::Usage(format!("invalid value in `{name} {text}`: {reason}")))?;
        self.note_short_topic(key, option.kind, text);
        let value = match (option.kind, value) {
            (Kind::Either, Value::Bool(yes)) => Value::Bool(yes == *is_on),
            (_, value) => value,
        };
        match (self.values.get_mut(key), value) {
            (None, value) => {
                self.values.insert(key, value);
            }
            (Some(Value::Array(all)), Value::Array(more)) => all.extend(more),
            (Some(Value::Object(all)), Value::Object(more)) if option.kind == Kind::Pairs => all.extend(more),
            (Some(_), _) if option.kind == Kind::Either => {
                return Err(Failure::Usage(format!("give either `{}` or `{}`", option.names[0], option.off[0])));
            }
            (Some(_), _) => return Err(Failure::Usage(format!("`{name}` is given more than once"))),
        }
        Ok(())
    }

    fn arguments(&mut self, given: &[&str]) -> Result<(), Failure> {
        let wanted = &self.verb.arguments;
        if let Some(missing) = wanted.get(given.len()) {
            return Err(Failure::Usage(format!("{} needs a {}", self.verb.names[0], display_name(missing))));
        }
        if let Some(extra) = given.get(wanted.len()) {
            return Err(Failure::Usage(format!("{} does not take `{extra}`", self.verb.names[0])));
        }
        for (name, text) in wanted.iter().zip(given) {
            let kind = match *name {
                "topic" | "persistent" | "namespace" | "package" => Kind::parse(name),
                _ => Kind::Text,
            };
            let value = kind.read(text, self.now_ms);
            let value = value.map_err(|reason| Failure::Usage(format!("invalid argument `{text}`: {reason}")))?;
            self.values.insert(name, value);
            self.note_short_topic(name, kind, text);
        }
        Ok(())
    }

    fn defaults(&mut self) -> Result<(), Failure> {
        for option in &self.verb.options {
            let key = option.key();
            if self.values.contains_key(key) {
                continue;
            }
            let default = match (option.kind, option.default) {
                (Kind::Flag, None) => Some("false"),
                (_, default) => default,
            };
            match default {
                Some(default) => {
                    let value = option.kind.read(default, self.now_ms).map_err(Failure::Usage)?;
                    self.values.insert(key, value);
                }
                None if option.is_required => {
                    let other = option.off.first().map_or(String::new(), |off| format!(" or `{off}`"));
                    return Err(Failure::Usage(format!("{} needs `{}`{other}", self.verb.names[0], option.names[0])));
                }
                None => {}
            }
        }
        Ok(())
    }
}

/// Returns the name of an argument as shown in help and error messages.
pub(crate) fn display_name(argument: &str) -> &str {
    match argument {
        "persistent" | "topics" => "topic",
        other => other,
    }
}

/// Returns the name in `--name` or `--name=value`.
fn option_name(word: &str) -> &str {
    word.split('=').next().unwrap_or(word)
}

/// Builds the error for an unknown name, suggesting the most similar known one. `owner` is the group or verb that lacks
/// the name.
pub(crate) fn unknown<'a>(
    what: &str,
    word: &str,
    owner: Option<&str>,
    known: impl Iterator<Item = &'a str>,
) -> Failure {
    let near = known.map(|name| (strsim::normalized_damerau_levenshtein(word, name), name));
    let nearest = near.filter(|(near, _)| *near > 0.5).max_by(|a, b| a.0.total_cmp(&b.0));
    let hint = nearest.map_or(String::new(), |(_, name)| format!(": did you mean `{name}`?"));
    Failure::Usage(match owner {
        Some(owner) => format!("`{owner}` has no {what} `{word}`{hint}"),
        None => format!("unknown {what} `{word}`{hint}"),
    })
}

/// Returns the words that may follow `arguments`, for shell completion.
pub(crate) fn next_words(arguments: &[String]) -> Vec<String> {
    let mut words = arguments.iter().map(String::as_str);
    let group = loop {
        match words.next() {
            None => {
                let groups = groups().into_iter().map(|group| group.names[0].to_owned());
                return groups.chain(GLOBAL_OPTIONS.iter().map(|option| option.0.to_owned())).collect();
            }
            Some(word) if word.starts_with('-') => {
                if GLOBAL_OPTIONS.iter().any(|(name, takes_value, _)| *name == word && *takes_value) {
                    words.next();
                }
            }
            Some(word) => break word,
        }
    };
    let Some(group) = groups().into_iter().find(|known| known.names.contains(&group)) else { return Vec::new() };
    let mut verbs = group.verbs();
    let Some(verb) = words.next() else {
        verbs.retain(|verb| !verb.is_hidden);
        return verbs.into_iter().map(|mut verb| verb.names.swap_remove(0)).collect();
    };
    let verb = verbs.into_iter().find(|known| known.names.iter().any(|name| name == verb));
    let options = verb.into_iter().flat_map(|verb| verb.options);
    options
        .flat_map(|option| [option.names, option.off].concat())
        .filter(|name| name.starts_with("--"))
        .map(str::to_owned)
        .collect()
}
