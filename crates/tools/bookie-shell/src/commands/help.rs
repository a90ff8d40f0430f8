//! The `help` command.

use super::Call;
use crate::Failure;
use crate::command_line::find;
use crate::table::{Act, COMMANDS, Command, Opt, Takes};

/// `help`: lists all commands, or the options of one command.
pub(super) fn help(call: &mut Call<'_, '_>) -> Result<(), Failure> {
    match call.given.arguments.first() {
        Some(name) => one(call, find(name)?),
        None => all(call),
    }
}

fn all(call: &mut Call<'_, '_>) -> Result<(), Failure> {
    call.console.say(
        "Usage: hulse shell [-conf FILE] [--set KEY=VALUE] [-ledgeridformat long|hex|uuid] [-entryformat string|hex] COMMAND",
    )?;
    call.console.say("where COMMAND is one of:")?;
    let mut commands: Vec<&Command> = COMMANDS.iter().collect();
    commands.sort_by_key(|command| command.name.to_ascii_lowercase());
    for command in commands {
        call.console.say(format!("       {:<28} {}{}", command.name, command.about, note(command)))?;
    }
    call.console.say("Options may be written with one dash or two, by their short or their long name.")
}

fn one(call: &mut Call<'_, '_>, command: &Command) -> Result<(), Failure> {
    if let Act::Refused(why) = command.act {
        return call.console.say(format!("{}: {}. Not supported: {why}.", command.name, command.about));
    }
    call.console.say(format!("{}: {}", command.name, command.about))?;
    let options = if command.options.is_empty() { "" } else { " [options]" };
    let arguments = if command.arguments.is_empty() { String::new() } else { format!(" {}", command.arguments) };
    call.console.say(format!("Usage: hulse shell {}{options}{arguments}", command.name))?;
    for option in command.options {
        call.console.say(format!("  {:<32} {}", names(option), option.about))?;
    }
    Ok(())
}

fn note(command: &Command) -> &'static str {
    match command.act {
        Act::Refused(_) => " (not supported)",
        _ => "",
    }
}

fn names(option: &Opt) -> String {
    let long = format!("--{}", option.long);
    let names = if option.short.is_empty() { long } else { format!("-{}, {long}", option.short) };
    match option.takes {
        Takes::Nothing => names,
        Takes::Value => names + " VALUE",
    }
}
