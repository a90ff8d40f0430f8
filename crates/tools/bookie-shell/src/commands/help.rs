//! The `help` command.

use super::CommandContext;
use crate::Failure;
use crate::command_line::find;
use crate::table::{Action, COMMANDS, Command, Opt, Takes};

/// `help`: lists all commands, or the options of one command.
pub(super) fn help(call: &mut CommandContext<'_, '_>) -> Result<(), Failure> {
    match call.args.arguments.first() {
        Some(name) => one(call, find(name)?),
        None => all(call),
    }
}

fn all(call: &mut CommandContext<'_, '_>) -> Result<(), Failure> {
    call.console.print_line(
        "Usage: hulse shell [-conf FILE] [--set KEY=VALUE] [-ledgeridformat long|hex|uuid] [-entryformat string|hex] COMMAND",
    )?;
    call.console.print_line("where COMMAND is one of:")?;
    let mut commands: Vec<&Command> = COMMANDS.iter().collect();
    commands.sort_by_key(|command| command.name.to_ascii_lowercase());
    for command in commands {
        call.console.print_line(format!("       {:<28} {}{}", command.name, command.about, note(command)))?;
    }
    call.console.print_line("Options may be written with one dash or two, by their short or their long name.")
}

fn one(call: &mut CommandContext<'_, '_>, command: &Command) -> Result<(), Failure> {
    if let Action::Unsupported(why) = command.action {
        return call.console.print_line(format!("{}: {}. Not supported: {why}.", command.name, command.about));
    }
    call.console.print_line(format!("{}: {}", command.name, command.about))?;
    let options = if command.options.is_empty() { "" } else { " [options]" };
    let arguments = if command.arguments.is_empty() { String::new() } else { format!(" {}", command.arguments) };
    call.console.print_line(format!("Usage: hulse shell {}{options}{arguments}", command.name))?;
    for option in command.options {
        call.console.print_line(format!("  {:<32} {}", names(option), option.about))?;
    }
    Ok(())
}

fn note(command: &Command) -> &'static str {
    match command.action {
        Action::Unsupported(_) => " (not supported)",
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
