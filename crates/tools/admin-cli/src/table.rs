//! The table of groups, verbs, options and requests, and its parser.
//!
//! The table is defined in `verbs/*.txt`. A line without indentation starts a section:
//!
//! ```text
//! group NAME[,NAME…] ABOUT             the verbs below belong to it
//! VERB[,VERB…] ARGUMENT… : ABOUT       a verb; each argument is a kind (topic, persistent, namespace, package) or any text
//! policy NAME[,NAME…] SEGMENT [applied] [kept] : ABOUT     get-NAME, set-NAME and remove-NAME (not if `kept`) below `at`
//! at ARGUMENT PATH                     the base path of the group's policies
//! global                               the following verbs have `--global`
//! hidden                               the following verbs are not listed in the help
//! ```
//!
//! Indented lines belong to the verb above them:
//!
//! ```text
//! -s --long KIND[=DEFAULT|!]  ABOUT    an option, `!`: required; its value is named after the first long name
//! --on -o | --off either!  ABOUT       exactly one of the two, giving true or false
//! @NAME                                the option set NAME of `shared.txt`; `$NAME` is its request body
//! [GUARD…] METHOD PATH[?QUERY] [BODY]  the request, if all guards hold: `x` given, `!x` not given, `x=value`
//! … METHOD PATH text $x                  the body is plain text, not JSON
//! [GUARD…] no TEXT                     no request: fail with this error text
//! [GUARD…] ! NAME                      no request: call a function of `special.rs`
//! + METHOD PATH …                      one more request, after the line above
//! set [METHOD] BODY, set ?QUERY        in a policy: the request that `set-NAME` sends
//! = OUTPUT                             the output format, see [`Output`]
//! ask TEXT                             a confirmation prompt, unless `--force` is given
//! ```
//!
//! The first request whose guards hold is sent. `{x}` in a path and `$x` in a body are placeholders for values. Query
//! parameters and object fields without a value are omitted.

use crate::values::Kind;

const SHARED: &str = include_str!("verbs/shared.txt");

/// The verb tables, in the order in which the help lists their groups.
const GROUPS: [&str; 7] = [
    include_str!("verbs/topics.txt"),
    include_str!("verbs/topic_policies.txt"),
    include_str!("verbs/scalable.txt"),
    include_str!("verbs/namespaces.txt"),
    include_str!("verbs/cluster.txt"),
    include_str!("verbs/compute.txt"),
    include_str!("verbs/protocols.txt"),
];

/// A group of verbs (subcommands), such as `topics`.
#[derive(Debug)]
pub(crate) struct Group {
    /// The group's name followed by its aliases.
    pub(crate) names: Vec<&'static str>,
    pub(crate) about: &'static str,
    /// The unparsed table lines that define the group's verbs.
    lines: Vec<&'static str>,
}

/// A subcommand within a group, such as `list` in `topics list`.
#[derive(Debug, Default)]
pub(crate) struct Verb {
    pub(crate) names: Vec<String>,
    pub(crate) about: String,
    pub(crate) is_hidden: bool,
    /// The names of the positional arguments.
    pub(crate) arguments: Vec<&'static str>,
    pub(crate) options: Vec<Opt>,
    /// The request body templates of the included option sets, by set name.
    pub(crate) bodies: Vec<(&'static str, &'static str)>,
    /// The alternative actions. The first one whose guards hold is performed.
    pub(crate) steps: Vec<Step>,
    pub(crate) output: Output,
    /// The confirmation prompt, which `--force` skips.
    pub(crate) question: Option<&'static str>,
}

/// A command-line option of a verb.
#[derive(Clone, Debug)]
pub(crate) struct Opt {
    pub(crate) names: Vec<&'static str>,
    /// The negated names of a [`Kind::Either`] option.
    pub(crate) off: Vec<&'static str>,
    pub(crate) kind: Kind,
    pub(crate) is_required: bool,
    pub(crate) default: Option<&'static str>,
    pub(crate) about: &'static str,
}

impl Opt {
    /// Returns the name under which path and body templates refer to the option's value.
    pub(crate) fn key(&self) -> &'static str {
        let long = self.names.iter().find(|name| name.starts_with("--"));
        long.or(self.names.last()).map_or("", |name| name.trim_start_matches('-'))
    }
}

/// An action together with the conditions under which it is chosen.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) guards: Vec<Guard>,
    pub(crate) action: Action,
}

/// A condition on the value of the named option.
#[derive(Debug)]
pub(crate) enum Guard {
    Given(&'static str),
    Missing(&'static str),
    Is(&'static str, &'static str),
}

/// What a verb does when it runs.
#[derive(Debug)]
pub(crate) enum Action {
    /// Send these requests in order.
    Send(Vec<Template>),
    /// Fail with this usage error.
    Refuse(&'static str),
    /// Run the function with this name in `special.rs`.
    Special(&'static str),
}

/// A request with placeholders for values.
#[derive(Debug)]
pub(crate) struct Template {
    pub(crate) method: &'static str,
    pub(crate) path: String,
    pub(crate) body: Option<&'static str>,
}

/// How a verb prints the response.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Output {
    /// Pretty-printed JSON for a GET request, and nothing for other methods.
    #[default]
    Json,
    Nothing,
    /// A list, one item per line.
    Lines,
    /// An object, one key per line.
    Map,
    /// A string without quotes.
    Text,
    /// A string without quotes, in upper case.
    Upper,
    /// JSON in the style of Gson, which `pulsar-admin` uses for some verbs.
    Gson,
    /// JSON on one line, or on several with `--indent`.
    Compact,
    /// Like `Compact`, for each item of a list.
    Each,
    /// A stored message.
    Message,
    /// The load of a cluster, with the decisions of its load balancer.
    Load,
    /// Audit records, one per line.
    Audit,
    /// This fixed text, regardless of the response.
    Fixed(&'static str),
}

/// Returns all groups. Their verbs are parsed on demand by [`Group::verbs`].
pub(crate) fn groups() -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for line in GROUPS.iter().flat_map(|text| text.lines()) {
        if let Some(head) = line.strip_prefix("group ") {
            let (names, about) = head.split_once(' ').unwrap_or((head, ""));
            groups.push(Group { names: names.split(',').collect(), about, lines: Vec::new() });
        } else if !line.is_empty() && !line.starts_with('#') {
            groups.last_mut().expect("the text begins with a group").lines.push(line);
        }
    }
    groups
}

impl Group {
    pub(crate) fn verbs(&self) -> Vec<Verb> {
        let mut parser = GroupParser::default();
        let mut lines = self.lines.iter().copied().peekable();
        while let Some(head) = lines.next() {
            let mut inner = Vec::new();
            while let Some(line) = lines.next_if(|line| line.starts_with(' ')) {
                inner.push(line.trim_start());
            }
            parser.section(head, &inner);
        }
        parser.verbs
    }
}

/// The parser state for one group: the verbs so far, and the directives that apply to the following lines.
#[derive(Default)]
struct GroupParser {
    verbs: Vec<Verb>,
    /// The argument name and base path from the latest `at` line, which policy verbs use.
    at: (&'static str, &'static str),
    is_global: bool,
    is_hidden: bool,
}

const APPLIED: &str = "-ap -a --applied flag  Print the effective policy, even if it is inherited";
const GLOBAL: &str = "-g --global flag  Use the global policy, which applies in all clusters";

impl GroupParser {
    fn section(&mut self, head: &'static str, inner: &[&'static str]) {
        if let Some(at) = head.strip_prefix("at ") {
            self.at = at.split_once(' ').expect("`at` names an argument and a path");
        } else if head == "global" {
            self.is_global = true;
        } else if head == "hidden" {
            self.is_hidden = true;
        } else {
            let (head, about) = head.split_once(" : ").expect("a verb has a description");
            match head.strip_prefix("policy ") {
                Some(policy) => self.policy(policy, about, inner),
                None => self.verb(head, about, inner),
            }
        }
    }

    fn verb(&mut self, head: &'static str, about: &str, inner: &[&'static str]) {
        let mut words = head.split(' ');
        let names = words.next().unwrap_or_default().split(',').map(str::to_owned).collect();
        let mut verb = Verb {
            names,
            about: about.to_owned(),
            is_hidden: self.is_hidden,
            arguments: words.collect(),
            ..Verb::default()
        };
        inner.iter().for_each(|line| verb.line(line));
        if self.is_global {
            verb.line(GLOBAL);
        }
        self.verbs.push(verb);
    }

    /// Defines the three verbs of a policy: `get-NAME`, `set-NAME` and `remove-NAME`.
    fn policy(&mut self, head: &'static str, about: &str, inner: &[&'static str]) {
        let words: Vec<&'static str> = head.split(' ').collect();
        let has = |word| words.iter().skip(2).any(|other| *other == word);
        let (argument, base_path) = self.at;
        let names = |prefix: &str| words[0].split(',').map(|name| format!("{prefix}-{name}")).collect();
        let path = |query: &str| {
            let global = if self.is_global { "isGlobal={global}" } else { "" };
            let query = [query, global].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("&");
            format!("{base_path}/{}{}{query}", words[1], if query.is_empty() { "" } else { "?" })
        };
        let verb = |prefix: &str, opening: &str| Verb {
            names: names(prefix),
            about: format!("{opening} {about}"),
            is_hidden: self.is_hidden,
            arguments: vec![argument],
            ..Verb::default()
        };
        let send = |method, path, body| Step {
            guards: Vec::new(),
            action: Action::Send(vec![Template { method, path, body }]),
        };

        let mut get = verb("get", "Print");
        if has("applied") {
            get.line(APPLIED);
        }
        get.steps.push(send("GET", path(if has("applied") { "applied={applied}" } else { "" }), None));

        let mut set = verb("set", "Set");
        let mut sent = ("POST", "", None);
        for line in inner {
            match line.strip_prefix("set ") {
                None => set.line(line),
                Some(query) if query.starts_with('?') => sent.1 = query.trim_start_matches('?'),
                Some(body) => match body.strip_prefix("PUT ") {
                    Some(body) => sent = ("PUT", "", Some(body)),
                    None => sent.2 = Some(body),
                },
            }
        }
        let (method, query, body) = sent;
        let body = body.or(set.bodies.first().map(|(_, body)| *body));
        set.steps.push(send(method, path(query), body));

        let whose = if argument == "namespace" { "broker" } else { "namespace" };
        let mut remove = verb("remove", &format!("Remove the policy, so that the {whose}'s setting determines"));
        remove.steps.push(send("DELETE", path(""), None));

        let verbs = if has("kept") { vec![get, set] } else { vec![get, set, remove] };
        for mut verb in verbs {
            if self.is_global {
                verb.line(GLOBAL);
            }
            self.verbs.push(verb);
        }
    }
}

impl Verb {
    /// Parses one of the indented lines that belong to a verb.
    fn line(&mut self, line: &'static str) {
        if line.starts_with('-') {
            return self.options.push(option(line));
        }
        if let Some(name) = line.strip_prefix('@') {
            return self.include(name);
        }
        if let Some(question) = line.strip_prefix("ask ") {
            return self.question = Some(question);
        }
        if let Some(output) = line.strip_prefix("= ") {
            return self.output = Output::parse(output);
        }
        if let Some(more) = line.strip_prefix("+ ") {
            let Some(Step { action: Action::Send(requests), .. }) = self.steps.last_mut() else {
                panic!("nothing to add a request to: {line}")
            };
            return requests.push(template(more));
        }
        let (guards, act) = match line.strip_prefix('[') {
            Some(rest) => rest.split_once("] ").expect("guards end with a bracket"),
            None => ("", line),
        };
        let action = match act.split_once(' ').expect("a step has a keyword and an operand") {
            ("no", text) => Action::Refuse(text),
            ("!", name) => Action::Special(name),
            _ => Action::Send(vec![template(act)]),
        };
        self.steps.push(Step { guards: guards.split_whitespace().map(guard).collect(), action });
    }

    fn include(&mut self, name: &'static str) {
        let mut sections = SHARED.split("\noptions ");
        let section = sections.find_map(|section| section.strip_prefix(name)?.strip_prefix('\n'));
        for line in section.unwrap_or_else(|| panic!("unknown option set {name}")).lines() {
            match line.trim_start().strip_prefix("as ") {
                Some(body) => self.bodies.push((name, body)),
                None => self.line(line.trim_start()),
            }
        }
    }
}

impl Output {
    fn parse(text: &'static str) -> Output {
        match text {
            "nothing" => Output::Nothing,
            "lines" => Output::Lines,
            "map" => Output::Map,
            "text" => Output::Text,
            "upper" => Output::Upper,
            "gson" => Output::Gson,
            "compact" => Output::Compact,
            "each" => Output::Each,
            "message" => Output::Message,
            "audit" => Output::Audit,
            "load" => Output::Load,
            _ => Output::Fixed(text.strip_prefix("say ").unwrap_or_else(|| panic!("unknown output format {text}"))),
        }
    }
}

fn option(line: &'static str) -> Opt {
    let (head, about) = line.split_once("  ").unwrap_or((line, ""));
    let (names, kind) = head.rsplit_once(' ').expect("an option has a kind");
    let (on, off) = names.split_once(" | ").unwrap_or((names, ""));
    let is_required = kind.ends_with('!');
    let (kind, default) = match kind.trim_end_matches('!').split_once('=') {
        Some((kind, default)) => (kind, Some(default)),
        None => (kind.trim_end_matches('!'), None),
    };
    Opt {
        names: on.split(' ').collect(),
        off: off.split_whitespace().collect(),
        kind: Kind::parse(kind),
        is_required,
        default,
        about,
    }
}

fn guard(text: &'static str) -> Guard {
    match (text.strip_prefix('!'), text.split_once('=')) {
        (Some(name), _) => Guard::Missing(name),
        (None, Some((name, value))) => Guard::Is(name, value),
        (None, None) => Guard::Given(text),
    }
}

fn template(text: &'static str) -> Template {
    let mut parts = text.splitn(3, ' ');
    let method = parts.next().unwrap_or_default();
    let path = parts.next().expect("a request has a path").to_owned();
    Template { method, path, body: parts.next() }
}
