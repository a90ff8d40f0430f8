//! Writes a Protobuf file in the layout of Confluent's registry: its statements by kind, with an empty line between kinds.

use super::syntax::{Kind, Literal, Setting, Statement};

pub(super) fn write(statement: &Statement) -> String {
    let Statement { kind, label, name, number, parts, options, body } = statement;
    let all = |kind: Kind| String::from_iter(body.iter().filter(|one| one.kind == kind).map(write));
    let own = || String::from_iter(options.iter().map(|option| format!("option {};\n", assignment(option))));
    let types = || all(Kind::Message) + &all(Kind::Enum);
    let block = |head: String| {
        let [reserved, fields, oneofs, groups, ranges, extends, methods] =
            [Kind::Reserved, Kind::Field, Kind::Oneof, Kind::Group, Kind::Extensions, Kind::Extend, Kind::Method]
                .map(all);
        let own = if *kind == Kind::Group { String::new() } else { own() };
        let parts = [reserved, own, fields, oneofs, groups, ranges, extends, methods, types()];
        format!("{head} {{{}}}\n", sections(&parts.map(|part| indented(&part))))
    };
    match (kind, &parts[..]) {
        (Kind::File, _) => {
            let mut imports = Vec::from_iter(body.iter().filter(|one| one.kind == Kind::Import));
            imports.sort_by_key(|import| &import.label);
            let parts =
                [imports.into_iter().map(write).collect(), own(), types(), all(Kind::Extend), all(Kind::Service)];
            all(Kind::Syntax) + &all(Kind::Package) + &sections(&parts)
        }
        (Kind::Syntax, _) => format!("syntax = {name};\n"),
        (Kind::Package, _) => format!("package {name};\n"),
        (Kind::Import, _) => format!("import {label}{name};\n"),
        (Kind::Message, _) => block(format!("message {name}")),
        (Kind::Oneof, _) => block(format!("oneof {name}")),
        (Kind::Extend, _) => block(format!("extend {name}")),
        (Kind::Service, _) => block(format!("service {name}")),
        (Kind::Group, _) => block(format!("{label}group {name} = {number}")),
        (Kind::Enum, _) => {
            format!("enum {name} {{\n{}}}\n", indented(&(all(Kind::Reserved) + &own() + &all(Kind::Constant))))
        }
        (Kind::Constant, _) => format!("{name} = {number}{};\n", bracketed(options)),
        (Kind::Field, [key, value]) => format!("map<{key}, {value}> {name} = {number}{};\n", bracketed(options)),
        (Kind::Field, _) => format!("{label}{} {name} = {number}{};\n", parts.concat(), bracketed(options)),
        (Kind::Reserved, _) => format!("reserved {};\n", parts.join(", ")),
        (Kind::Extensions, _) => format!("extensions {}{};\n", parts.join(", "), bracketed(options)),
        (Kind::Method, _) => {
            let options = if options.is_empty() { String::new() } else { format!(" {{\n{}}}", indented(&own())) };
            format!("rpc {name} ({}){options};\n", parts.join(") returns ("))
        }
    }
}

fn sections(parts: &[String]) -> String {
    parts.iter().filter(|part| !part.is_empty()).flat_map(|part| ["\n", part]).collect()
}

/// Empty lines are indented too.
fn indented(text: &str) -> String {
    text.lines().flat_map(|line| ["  ", line, "\n"]).collect()
}

fn bracketed(options: &[Setting]) -> String {
    match options {
        [] => String::new(),
        [one] => format!(" [{}]", assignment(one)),
        several => format!(" [\n{}]", lines(several.iter().map(assignment))),
    }
}

fn assignment((name, value): &Setting) -> String {
    match value {
        Literal::List(items) if items.len() == 1 => format!("{name} = [{}]", literal(&items[0])),
        _ => format!("{name} = {}", literal(value)),
    }
}

fn literal(value: &Literal) -> String {
    match value {
        Literal::Scalar(text) => text.clone(),
        Literal::List(items) => format!("[\n{}]", lines(items.iter().map(literal))),
        Literal::Message(members) => {
            format!("{{\n{}}}", lines(members.iter().map(|(name, value)| format!("{name}: {}", literal(value)))))
        }
    }
}

fn lines(items: impl Iterator<Item = String>) -> String {
    indented(&Vec::from_iter(items).join(",\n"))
}
