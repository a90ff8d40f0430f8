//! Arranges an Avro schema as Avro's Java library writes it, which is the text that Confluent's registry serves.

use crate::json_tokens::Tokens;
use crate::subjects::Style;

type Members = Vec<(String, Tokens)>;

/// The order of attributes. The empty name stands for all free properties.
const OF_FIELD: &[&str] = &["name", "type", "doc", "default", "order", "aliases", ""];
const OF_ENUM: &[&str] = &["type", "name", "namespace", "doc", "symbols", "default", "", "aliases"];
const OF_TYPE: &[&str] = &["type", "name", "namespace", "doc", "fields", "size", "items", "values", "", "aliases"];

const PRIMITIVES: [&str; 8] = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];

/// Takes a valid schema.
pub(crate) fn in_java_layout(mut schema: Tokens, style: Style) -> Tokens {
    arrange(&mut schema, "", style);
    schema
}

fn arrange(schema: &mut Tokens, enclosing: &str, style: Style) {
    match schema {
        Tokens::Literal(_) => {}
        Tokens::String(name) => {
            if let Some((namespace, simple)) = name.rsplit_once('.')
                && namespace == enclosing
                && !PRIMITIVES.contains(&simple)
            {
                *name = simple.to_owned();
            }
        }
        Tokens::Array(branches) => branches.iter_mut().for_each(|branch| arrange(branch, enclosing, style)),
        Tokens::Object(members) if members.len() == 1 => {
            *schema = members.remove(0).1;
            arrange(schema, enclosing, style);
        }
        Tokens::Object(members) => {
            let kind = text(members, "type").unwrap_or_default();
            let is_named = matches!(&*kind, "record" | "error" | "enum" | "fixed");
            let namespace = if is_named { split_name(members, enclosing) } else { enclosing.to_owned() };
            for (name, value) in members.iter_mut() {
                match (&*kind, &**name, value) {
                    ("array", "items", inner) | ("map", "values", inner) => arrange(inner, &namespace, style),
                    ("record" | "error", "fields", Tokens::Array(fields)) => {
                        fields.iter_mut().for_each(|field| arrange_field(field, &namespace, style));
                    }
                    _ => {}
                }
            }
            sort(members, if kind == "enum" { OF_ENUM } else { OF_TYPE }, style);
        }
    }
}

fn arrange_field(field: &mut Tokens, namespace: &str, style: Style) {
    let Tokens::Object(members) = field else { return };
    members.retain(|(name, value)| name != "order" || value.as_str() != Some("ascending"));
    members.iter_mut().filter(|(name, _)| name == "type").for_each(|(_, kind)| arrange(kind, namespace, style));
    sort(members, OF_FIELD, style);
}

/// Gives a type its simple name, and its namespace only if that is not the enclosing one. Returns the namespace.
fn split_name(members: &mut Members, enclosing: &str) -> String {
    let (name, own) = (text(members, "name").unwrap_or_default(), text(members, "namespace"));
    let (namespace, simple) = name.rsplit_once('.').unwrap_or((own.as_deref().unwrap_or(enclosing), &name));
    members.retain(|(name, _)| name != "name" && name != "namespace");
    members.push(("name".to_owned(), Tokens::String(simple.to_owned())));
    members.extend((namespace != enclosing).then(|| ("namespace".to_owned(), Tokens::String(namespace.to_owned()))));
    namespace.to_owned()
}

fn sort(members: &mut Members, order: &[&str], style: Style) {
    if style == Style::Normalized {
        members
            .sort_by_cached_key(|(name, _)| (!matches!(&**name, "logicalType" | "precision" | "scale"), name.clone()));
        if let Some((_, Tokens::Array(aliases))) = members.iter_mut().find(|(name, _)| name == "aliases") {
            aliases.sort_by(|one, other| one.as_str().cmp(&other.as_str()));
        }
    }
    let place = |name: &str| order.iter().position(|one| *one == name);
    members.sort_by_key(|(name, _)| place(name).or(place("")));
}

fn text(members: &Members, wanted: &str) -> Option<String> {
    Some(members.iter().rfind(|(name, _)| name == wanted)?.1.as_str()?.to_owned())
}
