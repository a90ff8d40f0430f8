//! Whether one JSON Schema accepts every value that another accepts. What cannot be shown counts as incompatible.
//!
//! As in Confluent's registry, a property with a default may become required, and `oneOf` is treated like `anyOf`.

use runtime::HashSet;

use super::{ARRAY, INTEGER, JsonSchema, NUMBER, Node, OBJECT, STRING};
use crate::json::Json;
use crate::limits::{MAX_DEPTH, Problem, Work};

/// The keywords of a lower and an upper bound, and the types to which they apply.
const BOUNDS: [(&str, &str, u8); 6] = [
    ("minimum", "maximum", NUMBER),
    ("exclusiveMinimum", "exclusiveMaximum", NUMBER),
    ("minLength", "maxLength", STRING),
    ("minItems", "maxItems", ARRAY),
    ("minContains", "maxContains", ARRAY),
    ("minProperties", "maxProperties", OBJECT),
];

/// The keywords that may be removed, but neither added nor changed. A `$ref` is left only if it leads nowhere.
const FIXED: [&str; 8] = ["$ref", "pattern", "uniqueItems", "contains", "propertyNames", "if", "then", "else"];

/// The size limit of a compiled pattern, and the steps that compiling one counts for.
const MAX_PATTERN_BYTES: usize = 1 << 20;
const PATTERN_STEPS: usize = 10_000;

static ANYTHING: Json = Json::Bool(true);

type Verdict = Result<(), Problem>;

/// A reader's schema, a writer's schema and the types that are considered.
type Pair = (*const Json, *const Json, u8);

impl JsonSchema<'_> {
    pub(crate) fn can_read(&self, writer: &JsonSchema<'_>, work: &mut Work) -> Verdict {
        Inclusion { work, depth: 0, assumed: HashSet::default(), order: Vec::new() }.check(self.root(), writer.root())
    }
}

struct Inclusion<'a> {
    work: &'a mut Work,
    depth: usize,
    /// The pairs that have passed or are being checked. A failure withdraws those that came after its own in `order`.
    assumed: HashSet<Pair>,
    order: Vec<Pair>,
}

impl Inclusion<'_> {
    fn check(&mut self, reader: Node<'_>, writer: Node<'_>) -> Verdict {
        self.work.spend(32 + reader.size() + writer.size())?;
        let (reader, writer) = (reader.resolved(), writer.resolved());
        self.work.spend(reader.size() + writer.size())?;
        if self.depth > MAX_DEPTH / 2 {
            return Err(Problem::too_complex());
        }
        let (pair, start): (Pair, _) = ((reader.json, writer.json, writer.mask), self.order.len());
        if writer.types() == 0 || matches!(reader.json, Json::Bool(true)) || !self.assumed.insert(pair) {
            return Ok(());
        }
        self.order.push(pair);
        self.depth += 1;
        let verdict = self.check_combined(reader, writer);
        self.depth -= 1;
        if verdict.is_err() {
            for pair in self.order.drain(start..) {
                self.assumed.remove(&pair);
            }
        }
        verdict
    }

    /// Returns whether a check passes for one of the pairs.
    fn any<'r, 'w>(&mut self, pairs: impl Iterator<Item = (Node<'r>, Node<'w>)>) -> Result<bool, Problem> {
        for (reader, writer) in pairs {
            match self.check(reader, writer) {
                Err(Problem::Invalid(_)) => {}
                verdict => return verdict.map(|()| true),
            }
        }
        Ok(false)
    }

    fn check_combined(&mut self, reader: Node<'_>, writer: Node<'_>) -> Verdict {
        let mask = writer.types();
        let part = |json| Node { json, mask, ..writer };
        let (choices, mut has_all) = (writer.alternatives(), true);
        for choice in choices {
            has_all = has_all && self.any([(reader, part(choice))].into_iter())?;
        }
        if (has_all && !choices.is_empty()) || self.any(writer.list("allOf").iter().map(|json| (reader, part(json))))? {
            return Ok(());
        }
        reader.list("allOf").iter().try_for_each(|json| self.check(reader.at(json), writer))?;
        if !reader.alternatives().is_empty() {
            for choice in if choices.is_empty() { std::slice::from_ref(writer.json) } else { choices } {
                for mask in (0..7).map(|bit| mask & (1 << bit)) {
                    let case = Node { mask, ..part(choice) };
                    if !self.any(reader.alternatives().iter().map(|json| (reader.at(json), case)))? {
                        return Err("none of the alternatives accepts all that was written".into());
                    }
                }
            }
        }
        self.check_keywords(reader, writer)?;
        if mask & OBJECT != 0 {
            self.check_properties(reader, writer)?;
            self.check_dependencies(reader, writer)?;
        }
        if mask & ARRAY != 0 {
            for index in 0..=tuple(reader).len().max(tuple(writer).len()) {
                self.check(item(reader, index), item(writer, index)).map_err(|why| within("items", why))?;
            }
        }
        Ok(())
    }

    fn check_keywords(&mut self, reader: Node<'_>, writer: Node<'_>) -> Verdict {
        let types = writer.types();
        require(types & !reader.types() == 0, "type")?;
        if let Some(allowed) = reader.values() {
            let allowed = allowed.iter().map(|json| self.text(json)).collect::<Result<HashSet<_>, _>>()?;
            require(writer.values().is_some(), "enum")?;
            for value in writer.values().into_iter().flatten().filter(|json| super::type_of_value(json) & types != 0) {
                require(allowed.contains(&self.text(value)?), "enum")?;
            }
        }
        let number = |node: Node<'_>, keyword| match node.json.get(keyword) {
            Some(Json::Number(number)) => number.as_f64(),
            _ => None,
        };
        let holds = |keyword, rule: fn(f64, f64) -> bool| match (number(reader, keyword), number(writer, keyword)) {
            (Some(read), written) => require(written.is_some_and(|written| rule(read, written)), keyword),
            (None, _) => Ok(()),
        };
        for (lower, upper, _) in BOUNDS.into_iter().filter(|(.., applies)| applies & types != 0) {
            holds(lower, |read, written| read <= written)?;
            holds(upper, |read, written| read >= written)?;
        }
        if types & INTEGER != 0 {
            holds("multipleOf", |read, written| read == written || (written / read).fract() == 0.0)?;
        }
        for keyword in FIXED {
            if let Some(read) = reader.json.get(keyword).filter(|json| !matches!(json, Json::Bool(false))) {
                require(self.text(read)? == self.text(writer.json.get(keyword).unwrap_or(&Json::Null))?, keyword)?;
            }
        }
        match (reader.json.get("not"), writer.json.get("not")) {
            (Some(read), Some(written)) => self.check(writer.at(written), reader.at(read)),
            (read, _) => require(read.is_none(), "not"),
        }
    }

    fn check_properties(&mut self, reader: Node<'_>, writer: Node<'_>) -> Verdict {
        for (name, _) in reader.members("properties").chain(writer.members("properties")) {
            let (read, written) = (self.property(reader, name)?, self.property(writer, name)?);
            self.check(read, written).map_err(|why| match std::ptr::eq(written.json, &ANYTHING) {
                true => within(name, "it could have any value, because `additionalProperties` was not false".into()),
                false => within(name, why),
            })?;
        }
        let always_written: HashSet<_> = writer.required().collect();
        for name in reader.required().filter(|name| !always_written.contains(name)) {
            let has_default = self.property(reader, name)?.json.get("default").is_some();
            require(has_default, "required").map_err(|why| within(name, why))?;
        }
        for (pattern, read) in reader.members("patternProperties") {
            if let Some(written) = writer.json.get("patternProperties").and_then(|all| all.get(pattern)) {
                self.check(reader.at(read), writer.at(written)).map_err(|why| within(pattern, why))?;
            }
        }
        self.check(other_properties(reader), other_properties(writer))
            .map_err(|why| within("additionalProperties", why))
    }

    fn check_dependencies(&mut self, reader: Node<'_>, writer: Node<'_>) -> Verdict {
        for keyword in ["dependencies", "dependentRequired", "dependentSchemas"] {
            for (name, read) in reader.members(keyword) {
                let written = writer.json.get(keyword).and_then(|all| all.get(name)).unwrap_or(&ANYTHING);
                let Some(needed) = read.as_array() else {
                    self.check(reader.at(read), writer.at(written))?;
                    continue;
                };
                let given: HashSet<_> = written.as_array().into_iter().flatten().map(Json::as_str).collect();
                self.work.spend(given.len() + needed.len())?;
                require(needed.iter().all(|name| given.contains(&name.as_str())), keyword)?;
            }
        }
        Ok(())
    }

    /// Returns the schema that applies to a property.
    fn property<'n>(&mut self, node: Node<'n>, name: &str) -> Result<Node<'n>, Problem> {
        self.work.spend(name.len() / 16)?;
        if let Some(json) = node.json.get("properties").and_then(|all| all.get(name)) {
            return Ok(node.at(json));
        }
        for (pattern, json) in node.members("patternProperties") {
            self.work.spend(PATTERN_STEPS + 100 * (pattern.len() + name.len()))?;
            let compiled = patterns::Pattern::compile(pattern, patterns::Extent::AnyPart, MAX_PATTERN_BYTES);
            // The work that is charged above does not cover backtracking.
            if compiled.is_ok_and(|pattern| pattern.is_linear() && pattern.matches(name)) {
                return Ok(node.at(json));
            }
        }
        Ok(other_properties(node))
    }

    fn text(&mut self, json: &Json) -> Result<String, Problem> {
        let text = json.to_string();
        self.work.spend(text.len()).map(|()| text)
    }
}

fn other_properties(node: Node<'_>) -> Node<'_> {
    node.at(node.json.get("additionalProperties").or(node.json.get("unevaluatedProperties")).unwrap_or(&ANYTHING))
}

/// Returns the schemas of the first items of an array.
fn tuple(node: Node<'_>) -> &[Json] {
    node.list(if node.json.get("prefixItems").is_some() { "prefixItems" } else { "items" })
}

fn item(node: Node<'_>, index: usize) -> Node<'_> {
    let keywords = ["items", "additionalItems", "unevaluatedItems"].into_iter();
    let rest = keywords.filter_map(|keyword| node.json.get(keyword)).find(|json| json.as_array().is_none());
    node.at(tuple(node).get(index).or(rest).unwrap_or(&ANYTHING))
}

fn require(holds: bool, keyword: &str) -> Verdict {
    if holds { Ok(()) } else { Err(format!("`{keyword}` allows less than what was written").into()) }
}

fn within(name: &str, problem: Problem) -> Problem {
    match problem {
        Problem::Invalid(why) => format!("{name:.100}: {why}").into(),
        too_large => too_large,
    }
}
