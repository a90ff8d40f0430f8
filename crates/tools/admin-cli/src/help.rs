//! Generates the `--help` text.

use crate::command_line::{GLOBAL_OPTIONS, display_name};
use crate::table::{Group, Opt, Verb, groups};

pub(crate) fn text(group: Option<&Group>, verb: Option<&Verb>) -> String {
    match (group, verb) {
        (Some(group), Some(verb)) => verb_help(group, verb),
        (Some(group), None) => group_help(group),
        (None, _) => overview_help(),
    }
}

fn overview_help() -> String {
    let groups: Vec<(String, &str)> = groups().iter().map(|group| (group.names[0].to_owned(), group.about)).collect();
    let options: Vec<(String, &str)> = GLOBAL_OPTIONS
        .iter()
        .map(|(name, takes_value, about)| {
            (if *takes_value { format!("{name} TEXT") } else { (*name).to_owned() }, *about)
        })
        .collect();
    format!(
        "Administer any Pulsar server with the commands of pulsar-admin\n\n\
         Usage: hulse admin [OPTIONS] GROUP VERB …\n\nGroups:\n{}\nOptions:\n{}\n\
         `hulse admin GROUP` lists the verbs of a group, `hulse admin GROUP VERB --help` the options of a verb.",
        columns(&groups),
        columns(&options)
    )
}

fn group_help(group: &Group) -> String {
    let verbs = group.verbs();
    let verbs: Vec<(String, &str)> =
        verbs.iter().filter(|verb| !verb.is_hidden).map(|verb| (verb.names[0].clone(), verb.about.as_str())).collect();
    format!("{}\n\nUsage: hulse admin {} VERB …\n\nVerbs:\n{}", group.about, group.names[0], columns(&verbs).trim_end())
}

fn verb_help(group: &Group, verb: &Verb) -> String {
    let arguments: String =
        verb.arguments.iter().map(|argument| format!(" {}", display_name(argument).to_uppercase())).collect();
    let options: Vec<(String, &str)> = verb.options.iter().map(|option| (names(option), option.about)).collect();
    let mut out = format!("{}\n\nUsage: hulse admin {} {}", verb.about, group.names[0], verb.names[0]);
    out.push_str(if options.is_empty() { "" } else { " [OPTIONS]" });
    out.push_str(&arguments);
    if !options.is_empty() {
        out.push_str(&format!("\n\nOptions:\n{}", columns(&options).trim_end()));
    }
    out
}

/// Formats the names of an option, for example `-s, --subscription TEXT (required)`.
fn names(option: &Opt) -> String {
    let mut out = option.names.join(", ");
    if !option.off.is_empty() {
        out.push_str(&format!(" | {}", option.off.join(", ")));
    }
    let value = option.kind.placeholder();
    if !value.is_empty() {
        out.push_str(&format!(" {value}"));
    }
    match option.default {
        Some(default) if !default.is_empty() => out.push_str(&format!(" [{default}]")),
        _ if option.is_required => out.push_str(" (required)"),
        _ => {}
    }
    out
}

/// Formats two columns. A name that is too long for the first column gets a line of its own.
fn columns(rows: &[(String, &str)]) -> String {
    const MAX_NAME_WIDTH: usize = 44;
    let widths = rows.iter().map(|(name, _)| name.chars().count()).filter(|width| *width <= MAX_NAME_WIDTH);
    let width = widths.max().unwrap_or(0);
    let mut out = String::new();
    for (name, about) in rows {
        if name.chars().count() > width {
            out.push_str(&format!("  {name}\n  {:width$}  {about}\n", ""));
        } else {
            out.push_str(&format!("  {name:width$}  {about}\n"));
        }
    }
    out
}
