//! Translates RabbitMQ's permissions, which are three regular expressions, into ACLs and back. No I/O.
//!
//! An ACL is for a name or a prefix. So an expression must amount to a list of those, and any other is refused.

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::str::Chars;

use authorization::amqp_permissions::Permissions;
use broker::api::acls::{Acl, Kind, Operation, Pattern, WILDCARD};
use pulsar_proto::topic_name::decode_form;

use crate::exception::{Code, Exception};
use crate::queue::local_name_of;

const MAX_BYTES: usize = 1024;
const MAX_ALTERNATIVES: usize = 64;
const MAX_DEPTH: usize = 8;

const DEFAULT_EXCHANGE: &str = "amq.default";

const FORM: &str = "rights are for names and prefixes, so write it as .* or as ^(NAME|PREFIX.*)$, and a dot as \\.";

/// The names of queues and exchanges that an expression matches.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Names(BTreeSet<Name>);

/// The empty prefix stands for all names.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    text: String,
    is_prefix: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    Start,
    End,
    /// `.*`
    Anything,
    /// `.+`
    Something,
    Literal(char),
}

/// The ways in which an expression can match, with its groups multiplied out.
type Alternatives = Vec<Vec<Token>>;

impl Names {
    /// As in RabbitMQ, an expression may match a part of a name, and the empty one matches none.
    pub(crate) fn parse(expression: &str) -> Result<Names, &'static str> {
        if expression.len() > MAX_BYTES {
            return Err("it has more than 1024 bytes");
        }
        let mut rest = expression.chars().peekable();
        let all = if expression.is_empty() { Vec::new() } else { alternatives(&mut rest, 0)? };
        if rest.next().is_some() {
            return Err(FORM);
        }
        let mut names = all.iter().map(|tokens| name_of(tokens)).collect::<Result<BTreeSet<_>, _>>()?;
        names.retain(|name| name.is_prefix || !name.text.is_empty());
        Ok(Names(names).simplified())
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|one| if one.is_prefix { name.starts_with(&one.text) } else { name == one.text })
    }

    fn simplified(self) -> Names {
        if self.contains_all() { Names([Name { text: String::new(), is_prefix: true }].into()) } else { self }
    }

    fn contains_all(&self) -> bool {
        self.0.iter().any(|name| name.is_prefix && name.text.is_empty())
    }

    fn expression(&self) -> String {
        if self.contains_all() {
            return ".*".to_owned();
        }
        let one = |name: &Name| regex::escape(&name.text) + if name.is_prefix { ".*" } else { "" };
        if self.0.is_empty() {
            String::new()
        } else {
            format!("^({})$", Vec::from_iter(self.0.iter().map(one)).join("|"))
        }
    }

    fn patterns(&self) -> Vec<Pattern> {
        if self.contains_all() {
            // The rights on all topics of a namespace cover its exchanges.
            return vec![Pattern { kind: Kind::Topic, name: WILDCARD.to_owned(), is_prefix: false }];
        }
        let both = |Name { text, is_prefix }: &Name| {
            [(Kind::Topic, local_name_of(text)), (Kind::Exchange, text.clone())].map(|(kind, name)| Pattern {
                kind,
                name,
                is_prefix: *is_prefix,
            })
        };
        self.0.iter().flat_map(both).collect()
    }
}

/// Returns the ACLs that give a role these permissions.
pub(crate) fn acls_of(role: &str, permissions: &Permissions) -> Result<BTreeSet<Acl>, Exception> {
    let parse = |field: &str, expression: &str| {
        let refused =
            |why| Code::PreconditionFailed.because(format!("cannot express {field} '{expression:.100}': {why}"));
        Names::parse(expression).map_err(refused)
    };
    parse("configure", &permissions.configure)?;
    let write = parse("write", &permissions.write)?;
    if !write.contains_all() && write.contains(DEFAULT_EXCHANGE) {
        return Err(Code::PreconditionFailed.because(format!(
            "cannot express write on {DEFAULT_EXCHANGE}: name the queues that it may reach instead, or allow .*"
        )));
    }
    let mut acls = BTreeSet::new();
    for (operation, names) in [(Operation::Write, write), (Operation::Read, parse("read", &permissions.read)?)] {
        let acl = |pattern| Acl { pattern, role: role.to_owned(), host: None, operation, allows: true };
        acls.extend(names.patterns().into_iter().map(acl));
    }
    Ok(acls)
}

/// Whether permissions show an ACL, and replace it when they are set.
pub(crate) fn is_covered(acl: &Acl) -> bool {
    acl.allows
        && acl.host.is_none()
        && matches!(acl.pattern.kind, Kind::Topic | Kind::Exchange)
        && matches!(acl.operation, Operation::Read | Operation::Write | Operation::All)
}

/// Returns the permissions of a role with these [covered](is_covered) ACLs. They are the `given` ones for as long as nobody
/// has changed the ACLs in another way.
pub(crate) fn shown(role: &str, acls: &BTreeSet<Acl>, given: Option<Permissions>) -> Option<Permissions> {
    if given.as_ref().map_or(acls.is_empty(), |given| acls_of(role, given).is_ok_and(|own| own == *acls)) {
        return given;
    }
    let expression = |operations: &[Operation]| {
        let chosen = acls.iter().filter(|acl| acl.operation == Operation::All || operations.contains(&acl.operation));
        Names(chosen.map(|acl| name_in(&acl.pattern)).collect()).expression()
    };
    Some(Permissions {
        configure: given.map_or_else(|| expression(&[Operation::Read, Operation::Write]), |given| given.configure),
        write: expression(&[Operation::Write]),
        read: expression(&[Operation::Read]),
    })
}

fn name_in(Pattern { kind, name, is_prefix }: &Pattern) -> Name {
    if !is_prefix && name == WILDCARD {
        return Name { text: String::new(), is_prefix: true };
    }
    let decoded = decode_form(name).filter(|decoded| *kind == Kind::Topic && local_name_of(decoded) == *name);
    Name { text: decoded.map_or_else(|| name.clone(), String::from), is_prefix: *is_prefix }
}

/// Reads up to the end, or up to the parenthesis that closes the group.
fn alternatives(rest: &mut Peekable<Chars<'_>>, depth: usize) -> Result<Alternatives, &'static str> {
    let mut finished = Alternatives::new();
    let mut open: Alternatives = vec![Vec::new()];
    while let Some(next) = rest.next_if(|next| *next != ')') {
        let choices = match next {
            '|' => {
                finished.append(&mut open);
                open.push(Vec::new());
                vec![Vec::new()]
            }
            '(' if depth < MAX_DEPTH => {
                if rest.next_if_eq(&'?').is_some() && rest.next() != Some(':') {
                    return Err(FORM);
                }
                let group = alternatives(rest, depth + 1)?;
                rest.next().ok_or(FORM)?;
                group
            }
            other => vec![vec![token(other, rest).ok_or(FORM)?]],
        };
        if finished.len() + open.len() * choices.len() > MAX_ALTERNATIVES {
            return Err("it has more than 64 alternatives");
        }
        if let [only] = &choices[..] {
            open.iter_mut().for_each(|start| start.extend_from_slice(only));
        } else {
            open =
                open.iter().flat_map(|start| choices.iter().map(move |end| [&start[..], &end[..]].concat())).collect();
        }
    }
    finished.append(&mut open);
    Ok(finished)
}

fn token(first: char, rest: &mut Peekable<Chars<'_>>) -> Option<Token> {
    match first {
        '^' => Some(Token::Start),
        '$' => Some(Token::End),
        '.' => rest
            .next_if(|next| matches!(next, '*' | '+'))
            .map(|next| if next == '*' { Token::Anything } else { Token::Something }),
        // Before a letter or a digit, a backslash means a class or an assertion.
        '\\' => rest.next().filter(|next| next.is_ascii_punctuation() || *next == ' ').map(Token::Literal),
        '(' | '[' | '{' | '*' | '+' | '?' => None,
        other => Some(Token::Literal(other)),
    }
}

fn name_of(tokens: &[Token]) -> Result<Name, &'static str> {
    let after_start = tokens.strip_prefix(&[Token::Start]);
    let tokens = after_start.unwrap_or(tokens);
    let text =
        String::from_iter(tokens.iter().map_while(|one| if let Token::Literal(one) = one { Some(*one) } else { None }));
    let is_anchored = after_start.is_some();
    let is_prefix = match tokens[text.chars().count()..] {
        [] | [Token::Anything] | [Token::Anything, Token::End] if is_anchored || text.is_empty() => true,
        [Token::Something] | [Token::Something, Token::End] if text.is_empty() => true,
        [Token::End] if is_anchored => false,
        _ => return Err(FORM),
    };
    // As an ACL, each of these would reach further: to all names, or to the topics that stand for exchanges.
    if text.starts_with("__") || text == if is_prefix { "_" } else { WILDCARD } {
        return Err("the name * and those that begin with __ are reserved");
    }
    Ok(Name { text, is_prefix })
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn an_expression_is_a_list_of_names_and_prefixes_or_is_refused() {
        for (expression, expected) in [
            ("", Some("")),
            ("^$", Some("")),
            (".*", Some(".*")),
            ("^.+$", Some(".*")),
            ("^a|.*", Some(".*")),
            ("^orders$", Some("^(orders)$")),
            (r"^app\.", Some(r"^(app\..*)$")),
            (r"^(?:a|b\..*)$|^c(d|e).*", Some(r"^(a|b\..*|cd.*|ce.*)$")),
            ("orders", None),
            ("orders.*", None),
            ("^app.orders", None),
            ("^a.+", None),
            (".*-dlq$", None),
            ("^a|b$", None),
            ("^[ab]", None),
            ("^ab?", None),
            ("^(a)*", None),
            (r"^\d", None),
            ("^(?!amq)", None),
            ("^(a", None),
            ("^a)", None),
            (r"^\*$", None),
            ("^_", None),
            (&format!("^{}", "(a|b)".repeat(7)), None),
        ] {
            assert_eq!(
                Names::parse(expression).ok().map(|names| names.expression()).as_deref(),
                expected,
                "{expression}"
            );
        }
    }

    #[test]
    fn an_accepted_expression_matches_what_a_regex_engine_matches() {
        let pieces = ["^", "^", "$", "a", "b", r"\.", ".*", ".*", ".+", "|", "(", "(?:", ")", ".", "?"];
        let mut random = StdRng::seed_from_u64(0);
        let mut accepted = 0;
        while accepted < 500 {
            let length = random.random_range(1..9);
            let expression = String::from_iter((0..length).map(|_| *pieces.choose(&mut random).unwrap()));
            let Ok(names) = Names::parse(&expression) else { continue };
            let regex = regex::Regex::new(&expression).unwrap();
            for name in ["a", "b", "ab", "ba", "a.", "aa", "abb", ".", "c", "ca"] {
                assert_eq!(names.contains(name), regex.is_match(name), "{expression} {name}");
            }
            assert_eq!(Names::parse(&names.expression()), Ok(names));
            accepted += 1;
        }
    }

    #[test]
    fn permissions_read_back_as_given_until_their_acls_change() {
        let given = Permissions { configure: "^$".into(), write: "^a/b|^x$".into(), read: "^.*".into() };
        let mut acls = acls_of("app", &given).unwrap();
        assert!(acls.iter().any(|acl| acl.pattern.kind == Kind::Topic && acl.pattern.name == "a%2Fb"));
        assert_eq!(shown("app", &acls, Some(given.clone())), Some(given.clone()));
        acls.retain(|acl| acl.operation == Operation::Write);
        let left = Permissions { configure: "^$".into(), write: "^(a/b.*|x)$".into(), read: String::new() };
        assert_eq!(shown("app", &acls, Some(given)), Some(left));
        assert_eq!(shown("app", &BTreeSet::new(), None), None);
    }
}
