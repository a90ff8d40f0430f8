//! Parses command lines in the syntax of BookKeeper's shell: `[-conf FILE] COMMAND [options] [arguments]`.
//!
//! An option may have one or two dashes and use its short or long name. Its value is the next word or is joined with
//! `=`.

use std::path::PathBuf;

use crate::Failure;
use crate::formats::{EntryFormat, Formats, LedgerFormat};
use crate::table::{Action, COMMANDS, Command, Opt, Takes};

/// A parsed command line that has been validated against the command table.
#[derive(Debug)]
pub struct Invocation {
    /// The configuration file named by `-conf`.
    pub conf: Option<PathBuf>,
    /// The `KEY=VALUE` of each `--set`.
    pub sets: Vec<String>,
    pub(crate) formats: Formats,
    pub(crate) command: &'static Command,
    pub(crate) args: CommandArgs,
}

/// The options and arguments of one command.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandArgs {
    /// The options by long name, with their values. If an option is repeated, the last value wins.
    options: Vec<(&'static str, Option<String>)>,
    pub(crate) arguments: Vec<String>,
}

/// The options that precede the command name and apply to every command.
const COMMON: [Opt; 4] = [
    Opt { short: "", long: "conf", takes: Takes::Value, about: "Configuration file of a bookie" },
    Opt { short: "", long: "set", takes: Takes::Value, about: "KEY=VALUE; overrides the configuration file" },
    Opt { short: "", long: "ledgeridformat", takes: Takes::Value, about: "long, hex or uuid" },
    Opt { short: "", long: "entryformat", takes: Takes::Value, about: "string or hex" },
];

impl Invocation {
    /// Parses the arguments after `hulse shell`.
    ///
    /// # Errors
    /// [`Failure::Usage`]: an unknown command or option, or an option without its value.
    pub fn parse(arguments: impl IntoIterator<Item = String>) -> Result<Invocation, Failure> {
        let arguments: Vec<String> = arguments.into_iter().collect();
        let (mut conf, mut sets, mut formats) = (None, Vec::new(), Formats::default());
        let mut rest = &arguments[..];
        while let [first, ..] = rest
            && first.starts_with('-')
        {
            let (option, value, after) = take_option(&COMMON, rest)?;
            let value = value.unwrap_or_default();
            match option {
                "conf" => conf = Some(value.into()),
                "set" => sets.push(value),
                "ledgeridformat" => formats.ledger = LedgerFormat::parse(&value)?,
                _ => formats.entry = EntryFormat::parse(&value)?,
            }
            rest = after;
        }
        let name = rest.first().map_or("help", String::as_str);
        let command = find(name)?;
        if let [_, word] = rest
            && matches!(word.as_str(), "-help" | "--help" | "-h")
            && find_option(command.options, word).is_none()
        {
            let args = CommandArgs { options: Vec::new(), arguments: vec![name.to_owned()] };
            return Ok(Invocation { conf, sets, formats, command: find("help")?, args });
        }
        let args = CommandArgs::parse(command, rest.get(1..).unwrap_or_default())?;
        Ok(Invocation { conf, sets, formats, command, args })
    }
}

impl Invocation {
    /// Returns whether the command needs the id of the configured bookie
    /// ([`Settings::bookie_id`](crate::Settings::bookie_id)).
    pub fn needs_bookie_id(&self) -> bool {
        matches!(self.command.action, Action::BookieSanity | Action::DecommissionBookie)
    }
}

pub(crate) fn find(name: &str) -> Result<&'static Command, Failure> {
    let unknown = || Failure::Usage(format!("unknown command `{name}`: `hulse shell help` lists the known ones"));
    COMMANDS.iter().find(|command| command.name == name).ok_or_else(unknown)
}

impl CommandArgs {
    fn parse(command: &'static Command, mut rest: &[String]) -> Result<CommandArgs, Failure> {
        let mut given = CommandArgs::default();
        if let Action::Unsupported(_) = command.action {
            // The options of an unsupported command are not parsed.
            return Ok(given);
        }
        while let [first, after @ ..] = rest {
            if first.len() > 1 && first.starts_with('-') {
                let (option, value, after) = take_option(command.options, rest)?;
                given.options.push((option, value));
                rest = after;
            } else {
                given.arguments.push(first.clone());
                rest = after;
            }
        }
        match (given.arguments.is_empty(), command.arguments) {
            (false, "") => Err(Failure::Usage(format!("`{}` takes no arguments", command.name))),
            (true, arguments) if arguments.starts_with('<') => {
                Err(Failure::Usage(format!("`{}` needs {arguments}", command.name)))
            }
            _ => Ok(given),
        }
    }

    /// Returns whether the option was given. `long` is its long name in the command table.
    pub(crate) fn has(&self, long: &str) -> bool {
        self.options.iter().any(|(name, _)| *name == long)
    }

    pub(crate) fn value(&self, long: &str) -> Option<&str> {
        self.options.iter().rev().find(|(name, _)| *name == long).and_then(|(_, value)| value.as_deref())
    }

    /// Returns the value of a required option.
    ///
    /// # Errors
    /// [`Failure::Usage`] if the option is missing.
    pub(crate) fn required(&self, long: &str) -> Result<&str, Failure> {
        self.value(long).ok_or_else(|| Failure::Usage(format!("option `-{long}` must be given")))
    }

    /// Parses the value of a numeric option, if it was given.
    ///
    /// # Errors
    /// [`Failure::Usage`] if the value is not an integer in the range of `T`.
    pub(crate) fn number<T: std::str::FromStr>(&self, long: &str) -> Result<Option<T>, Failure> {
        let Some(text) = self.value(long) else { return Ok(None) };
        let wrong = |_| Failure::Usage(format!("invalid value in `-{long} {text}`: expected a whole number"));
        text.trim().parse().map(Some).map_err(wrong)
    }
}

/// Parses the option at the start of `rest`. Returns its long name, its value and the remaining words.
fn take_option<'a>(
    known: &'static [Opt],
    rest: &'a [String],
) -> Result<(&'static str, Option<String>, &'a [String]), Failure> {
    let (text, after) = rest.split_first().expect("the caller checked that `rest` is not empty");
    let (name, joined) = match text.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (&text[..], None),
    };
    let option = find_option(known, name).ok_or_else(|| Failure::Usage(format!("unrecognized option `{text}`")))?;
    match (option.takes, joined) {
        (Takes::Nothing, None) => Ok((option.long, None, after)),
        (Takes::Nothing, Some(_)) => Err(Failure::Usage(format!("option `{name}` takes no value"))),
        (Takes::Value, Some(value)) => Ok((option.long, Some(value), after)),
        (Takes::Value, None) => match after.split_first() {
            // A negative number is accepted as a value, but another option is not.
            Some((value, after)) if find_option(known, value).is_none() => {
                Ok((option.long, Some(value.clone()), after))
            }
            _ => Err(Failure::Usage(format!("option `{name}` needs a value"))),
        },
    }
}

fn find_option(known: &'static [Opt], text: &str) -> Option<&'static Opt> {
    let name = text.strip_prefix("--").or_else(|| text.strip_prefix('-'))?;
    known.iter().find(|option| !name.is_empty() && (option.short == name || option.long == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Invocation, String> {
        let words = line.split_whitespace().map(str::to_owned);
        Invocation::parse(words).map_err(|error| error.to_string())
    }

    #[test]
    fn options_with_one_dash_or_two_short_or_long() {
        for line in [
            "readledger -l 7 -fe -1",
            "readledger -ledgerid 7 -firstentryid -1",
            "readledger --ledgerid 7 --firstentryid=-1",
            "readledger --l=7 -ledgerid 7 -fe=-1",
        ] {
            let given = parse(line).unwrap().args;
            assert_eq!(given.value("ledgerid"), Some("7"), "{line}");
            assert_eq!(given.number("firstentryid").unwrap(), Some(-1), "{line}");
        }
        let invocation = parse("-conf a.conf --set k=v -ledgeridformat hex listledgers -m").unwrap();
        assert_eq!(invocation.conf, Some("a.conf".into()));
        assert_eq!(invocation.sets, ["k=v"]);
        assert!(invocation.args.has("meta"));
        assert_eq!(parse("").unwrap().command.name, "help");
    }

    #[test]
    fn invalid_command_lines_are_rejected() {
        for (line, message) in [
            ("dance", "unknown command `dance`: `hulse shell help` lists the known ones"),
            ("listledgers -x", "unrecognized option `-x`"),
            ("listledgers -bookieid", "option `-bookieid` needs a value"),
            ("readledger -l -m", "option `-l` needs a value"),
            ("listledgers -m=1", "option `-m` takes no value"),
            ("listledgers 5", "`listledgers` takes no arguments"),
            ("cookie_get", "`cookie_get` needs <bookie-id>"),
            ("-ledgeridformat oct help", "invalid value in `-ledgeridformat oct`: expected long, hex or uuid"),
        ] {
            assert_eq!(parse(line).map(|_| ()).unwrap_err(), message, "{line}");
        }
    }
}
