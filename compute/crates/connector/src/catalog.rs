//! Describes connectors and their keys, for the worker and for the documentation.

use std::fmt::Write as _;

use serde_json::{Value, json};

use crate::Connector;
use crate::key::{Key, Kind};

/// Returns the list from which the worker answers `available-sinks` and config definitions.
pub fn json(connectors: &[Connector]) -> Value {
    let key = |key: &Key| {
        let kind = match key.kind {
            Kind::Int { .. } => "int",
            Kind::Bool => "boolean",
            Kind::List => "list",
            Kind::Map => "map",
            Kind::Text
            | Kind::File
            | Kind::Directory
            | Kind::Choice(_)
            | Kind::Fixed(_)
            | Kind::Ignored
            | Kind::Refused => "string",
        };
        json!({"name": key.name, "alias": key.alias, "type": kind, "default": key.default.unwrap_or_default(),
            "required": key.is_required, "secret": key.is_secret, "help": key.help})
    };
    let connector = |connector: &Connector| {
        let keys: Vec<_> = connector.all_keys().filter(|key| key.kind != Kind::Refused).map(key).collect();
        let text = connector.description.split_whitespace().collect::<Vec<_>>().join(" ");
        let sentence = text.split_inclusive(". ").next().unwrap_or_default().trim_end();
        json!({"name": connector.name, "type": connector.kind(), "description": sentence, "keys": keys})
    };
    connectors.iter().map(connector).collect()
}

/// Returns the page `docs/processing/connector-keys.md`.
pub fn markdown(connectors: &[Connector]) -> String {
    let mut page = "# Connectors and their keys\n\n`hulse-io connectors --markdown` prints this page. \
        [Built-in connectors](built-in-connectors.md) explains what they have in common.\n"
        .to_owned();
    let cell = |text: &str| text.replace('|', "\\|").replace('\n', " ");
    // Writing to a string cannot fail.
    for connector in connectors {
        let title = if connector.kind() == "sink" { "Sink" } else { "Source" };
        let _ = write!(page, "\n## {title} `{}`\n\n{}\n\n", connector.name, connector.description);
        page += "| Key | Value | Default | Meaning |\n|---|---|---|---|\n";
        for key in connector.all_keys().filter(|key| key.has_effect()) {
            let alias = key.alias.map(|alias| format!(" or `{alias}`")).unwrap_or_default();
            let secret = if key.is_secret { ", secret" } else { "" };
            let default = match key.default {
                Some(default) => format!("`{}`", cell(default)),
                None if key.is_required => "required".to_owned(),
                None => String::new(),
            };
            let (name, value, help) = (key.name, key.expected(), cell(key.help));
            let _ = writeln!(page, "| `{name}`{alias} | {value}{secret} | {default} | {help} |");
        }
        for (kind, fate) in [(Kind::Ignored, "ignored with a warning"), (Kind::Refused, "refused")] {
            let listed: Vec<_> = connector.all_keys().filter(|key| key.kind == kind).collect();
            if !listed.is_empty() {
                let _ = write!(page, "\nThese keys of Pulsar's connector are {fate}:\n\n");
            }
            for keys in listed.chunk_by(|one, other| one.help == other.help) {
                let names: Vec<_> = keys.iter().flat_map(|key| [key.name].into_iter().chain(key.alias)).collect();
                let _ = writeln!(page, "- `{}`: {}", names.join("`, `"), keys[0].help);
            }
        }
    }
    page
}

/// Returns the mistakes in the tables of keys: names that occur twice, and defaults that are not valid values.
pub fn mistakes(connectors: &[Connector]) -> Vec<String> {
    let mut found = Vec::new();
    for connector in connectors {
        let names: Vec<_> = connector.all_keys().flat_map(|key| key.alias.into_iter().chain([key.name])).collect();
        let twice = names.iter().enumerate().filter(|(index, name)| names[..*index].contains(name));
        let twice = twice.map(|(_, name)| format!("`{name}` occurs twice"));
        let defaults = connector.all_keys().filter_map(|key| key.parse(&key.default?.into()).err());
        found.extend(twice.chain(defaults).map(|mistake| format!("{}: {mistake}", connector.name)));
    }
    found
}
