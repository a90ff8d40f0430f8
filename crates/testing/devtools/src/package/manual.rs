//! Generates man pages from the binary's `--help` output: one page per command, including its subcommands.

use std::path::Path;

use super::VERSION;
use crate::run::{Failed, output};

/// The file name and the text of a man page.
pub(super) type Page = (String, String);

pub(super) fn pages(binary: &Path) -> Result<Vec<Page>, Failed> {
    let binary = std::path::absolute(binary).map_err(crate::run::failed)?.display().to_string();
    let help = |words: &[&str]| {
        let ask = if words == ["shell"] { "help" } else { "--help" };
        output(&binary, &[words, &[ask]].concat()).map(|text| String::from_utf8_lossy(&text).into_owned())
    };
    let all = help(&[])?;
    let mut pages = Vec::new();
    for (command, about) in listed(&all) {
        let own = help(&[command])?;
        let mut text = head(&format!("hulse-{command}"), about) + &section("DESCRIPTION", &own);
        // The help of `hulse shell` already describes its commands, so they get no sections of their own.
        for (inner, _) in listed(&own).filter(|_| command != "shell") {
            text += &section(&inner.to_uppercase(), &help(&[command, inner])?);
        }
        pages.push((format!("hulse-{command}.1"), text + &section("SEE ALSO", "hulse(1)")));
    }
    let others: String = listed(&all).map(|(command, _)| format!("hulse-{command}(1)\n")).collect();
    let text = head("hulse", all.lines().next().unwrap_or_default()) + &section("DESCRIPTION", &all);
    pages.push(("hulse.1".to_owned(), text + &section("SEE ALSO", &others)));
    Ok(pages)
}

/// Parses the commands or groups listed in a help text, each with its description.
fn listed(help: &str) -> impl Iterator<Item = (&str, &str)> {
    let rows = help.lines().skip_while(|line| !["Commands:", "Groups:"].contains(line)).skip(1);
    let rows = rows.map_while(|line| line.strip_prefix("  ")).filter_map(|row| row.split_once(' '));
    rows.filter(|(name, _)| !["", "help"].contains(name)).map(|(name, about)| (name, about.trim()))
}

fn head(name: &str, about: &str) -> String {
    format!(".TH {} 1 \"\" \"hulse {VERSION}\"\n.SH NAME\n{name} \\- {}\n", name.to_uppercase(), escaped(about))
}

/// Formats a section whose lines are kept verbatim and are never interpreted as roff requests.
fn section(title: &str, text: &str) -> String {
    let lines: String = text.lines().map(|line| format!("\\&{}\n", escaped(line))).collect();
    format!(".SH {title}\n.nf\n{lines}.fi\n")
}

fn escaped(text: &str) -> String {
    text.replace('\\', "\\e").replace('-', "\\-")
}
