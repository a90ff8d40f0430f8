//! Reads RabbitMQ's definitions file. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use amq_protocol::protocol::exchange::Declare;
use amq_protocol::types::{AMQPValue, FieldTable};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::codec::{self, short, text_value};
use crate::exception::{Code, Exception};
use crate::policies::{HostSettings, Level, MAX_POLICIES, Needed, Policy, QueueType};
use crate::records::{Binding, ExchangeSpec, QueueArguments, QueueSpec};
use crate::routing::Name;
use crate::unparsed;

/// The sections that are imported, in the order in which they are read.
pub const SECTIONS: [&str; 5] = ["vhosts", "policies", "exchanges", "queues", "bindings"];

/// The sections that are not imported, each with what replaces it.
pub const SKIPPED: [(&str, &str); 4] = [
    ("users", "set their passwords with PUT /api/users/NAME, or give the applications tokens"),
    ("permissions", "set them with PUT /api/permissions/VHOST/USER"),
    ("topic_permissions", "grant permissions on exchanges and queues"),
    ("parameters", "there are no shovels or federation, and limits are set with PUT /api/vhost-limits"),
];

/// The `component` of the only `parameters` that are imported.
pub const OPERATOR_POLICY: &str = "operator_policy";

/// The most problems that an error lists.
const MAX_PROBLEMS: usize = 20;

/// `serde_json` takes an object with a name that begins so for something else, and could then fail to read a record.
const RESERVED_PREFIX: &str = "$serde_json::private";

type Object = Map<String, Value>;

#[derive(Default)]
pub(crate) struct Definitions {
    pub(crate) vhosts: BTreeMap<String, Declarations>,
    /// What the file has, and the import leaves out.
    pub(crate) warnings: Vec<String>,
    /// A feature without which the file cannot be imported.
    pub(crate) needed: Option<Needed>,
}

/// The contents of one virtual host. The queues have no id and no role yet.
#[derive(Default)]
pub(crate) struct Declarations {
    pub(crate) exchanges: BTreeMap<String, ExchangeSpec>,
    pub(crate) queues: BTreeMap<String, QueueSpec>,
    pub(crate) bindings: Vec<(Name, Binding)>,
    pub(crate) policies: BTreeMap<String, Policy>,
    pub(crate) operator_policies: BTreeMap<String, Policy>,
    pub(crate) settings: HostChange,
}

/// The settings of a virtual host that a file or a request has.
#[derive(Default)]
pub(crate) struct HostChange {
    description: Option<String>,
    tags: Option<Vec<String>>,
    default_queue_type: Option<QueueType>,
}

/// A queue or an exchange in the file.
#[derive(Deserialize)]
struct Entity {
    name: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    durable: Option<bool>,
    auto_delete: Option<bool>,
    internal: Option<bool>,
    #[serde(default)]
    arguments: Value,
}

#[derive(Deserialize)]
struct Route {
    source: String,
    destination: String,
    destination_type: String,
    routing_key: Option<String>,
    #[serde(default)]
    arguments: Value,
}

impl Definitions {
    /// With `target`, the file must describe one virtual host, and gives its contents to that one.
    pub(crate) fn parse(file: &[u8], target: Option<&str>) -> Result<Definitions, Exception> {
        let parsed = lenient_json::parse(text_of(file)?.as_bytes());
        let parsed = parsed.map_err(|error| invalid(format!("the body is not JSON: {error}")))?;
        let mut file = match parsed {
            Value::Object(file) if SECTIONS.iter().any(|section| file.contains_key(*section)) => file,
            _ => return Err(invalid(format!("expected an object with some of {}", SECTIONS.join(", ")))),
        };
        let (mut all, mut problems, mut sources) = (Definitions::default(), Vec::new(), BTreeSet::new());
        if let Some((vhost, metadata)) = target.zip(file.remove("metadata")) {
            all.add("vhosts", vhost, Value::Object(Object::from_iter([("metadata".to_owned(), metadata)])))?;
        }
        for section in SECTIONS {
            let items = match file.remove(section).unwrap_or_default() {
                Value::Array(items) if section == "policies" && items.len() > MAX_POLICIES => {
                    return Err(invalid(format!("split the file: it has more than {MAX_POLICIES} policies")));
                }
                Value::Array(items) => items,
                Value::Null => continue,
                _ => return Err(invalid(format!("{section} must be a list"))),
            };
            for (index, item) in items.into_iter().enumerate() {
                let name = item["name"].as_str().map(|name| format!(" '{name:.255}'")).unwrap_or_default();
                let own = item[if section == "vhosts" { "name" } else { "vhost" }].as_str().map(str::to_owned);
                sources.extend(own.clone().filter(|_| section != "vhosts"));
                let vhost = target.or(own.as_deref());
                let vhost = vhost.ok_or_else(|| invalid("it names no vhost: post the file to /api/definitions/VHOST"));
                let problem = vhost.and_then(|vhost| all.add(section, vhost, item)).err();
                problems.extend(problem.map(|problem| format!("{section}[{index}]{name}: {}", problem.text)));
                if problems.len() >= MAX_PROBLEMS {
                    break;
                }
            }
        }
        if let Some(Value::Array(parameters)) = file.get_mut("parameters") {
            let policies = Vec::from_iter(parameters.extract_if(.., |item| item["component"] == OPERATOR_POLICY));
            if policies.len() > MAX_POLICIES {
                return Err(invalid(format!("split the file: it has more than {MAX_POLICIES} operator policies")));
            }
            for item in policies {
                sources.extend(item["vhost"].as_str().map(str::to_owned));
                let added = all.add_operator_policy(target.or(item["vhost"].as_str()), &item);
                let name = item["name"].as_str().unwrap_or_default();
                let warning = |why: Exception| format!("operator policy '{name:.255}' is not imported: {}", why.text);
                all.warnings.extend(added.err().map(warning));
            }
        }
        if target.is_some() && sources.len() > 1 {
            return Err(invalid("the file describes several vhosts: post it to /api/definitions"));
        }
        if !problems.is_empty() {
            return Err(invalid(format!("nothing was imported: {}", problems.join("; "))));
        }
        for (section, instead) in SKIPPED {
            if file.get(section).and_then(Value::as_array).is_some_and(|items| !items.is_empty()) {
                all.warnings.push(format!("{section} are not imported: {instead}"));
            }
        }
        Ok(all)
    }

    pub(crate) fn add(&mut self, section: &str, name: &str, item: Value) -> Result<(), Exception> {
        let vhost = self.vhosts.entry(name.to_owned()).or_default();
        match section {
            "vhosts" => vhost.settings = HostChange::parse(&item)?,
            "policies" => {
                let name = item["name"].as_str().unwrap_or_default().to_owned();
                let (policy, needed) = policy_of(Level::Tenant, &name, item)?;
                self.needed = self.needed.or(needed);
                let ignored = policy.unsupported().join(", ");
                if !ignored.is_empty() {
                    self.warnings.push(format!("policy '{name}' has keys without an effect: {ignored}"));
                }
                vhost.policies.insert(name, policy);
            }
            "exchanges" => vhost.add_exchange(entity_of(item)?)?,
            "queues" => vhost.add_queue(entity_of(item)?)?,
            "bindings" => vhost.add_binding(typed(item)?)?,
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn add_operator_policy(&mut self, vhost: Option<&str>, item: &Value) -> Result<(), Exception> {
        let vhost = vhost.ok_or_else(|| invalid("it names no vhost"))?;
        let name = item["name"].as_str().unwrap_or_default();
        let (policy, _) = policy_of(Level::Operator, name, item["value"].clone())?;
        self.vhosts.entry(vhost.to_owned()).or_default().operator_policies.insert(name.to_owned(), policy);
        Ok(())
    }
}

impl Declarations {
    fn add_exchange(&mut self, entity: Entity) -> Result<(), Exception> {
        // RabbitMQ's own exchanges are in some files.
        if entity.name.is_empty() || entity.name.starts_with("amq.") {
            return Ok(());
        }
        let arguments = object(entity.arguments)?;
        let declare = Declare {
            kind: short(&entity.kind.ok_or_else(|| invalid("it has no type"))?),
            durable: entity.durable.unwrap_or(true),
            auto_delete: entity.auto_delete.unwrap_or(false),
            internal: entity.internal.unwrap_or(false),
            arguments: table_of(&arguments),
            ..Declare::default()
        };
        insert_once(&mut self.exchanges, entity.name, ExchangeSpec::parse(&declare)?)
    }

    fn add_queue(&mut self, entity: Entity) -> Result<(), Exception> {
        let mut arguments = object(entity.arguments)?;
        // Some releases of RabbitMQ export this for a queue that was declared without a type.
        arguments.retain(|name, value| name != "x-queue-type" || value.as_str() != Some("undefined"));
        if let Some(kind) = entity.kind {
            arguments.entry("x-queue-type").or_insert(kind.into());
        }
        let (durable, auto_delete) = (entity.durable.unwrap_or(true), entity.auto_delete.unwrap_or(false));
        if let Some(kind) = self.settings.default_queue_type.and_then(|default| default.implied(durable, auto_delete)) {
            arguments.entry("x-queue-type").or_insert(kind.into());
        }
        let table = table_of(&arguments);
        let arguments = QueueArguments::parse(&table)?;
        let unparsed = unparsed::rest_of(&table, &arguments.shown());
        let spec = QueueSpec { durable, auto_delete, arguments, unparsed, ..QueueSpec::default() };
        spec.check_type()?;
        insert_once(&mut self.queues, entity.name, spec)
    }

    fn add_binding(&mut self, route: Route) -> Result<(), Exception> {
        let destination = match route.destination_type.as_str() {
            "queue" => Name::Queue(route.destination),
            "exchange" => Name::Exchange(route.destination),
            _ => return Err(invalid("destination_type must be queue or exchange")),
        };
        let (key, arguments) = (route.routing_key.unwrap_or_default(), checked_table(route.arguments)?);
        if key.len() > 255 {
            return Err(invalid("its routing key has more than 255 bytes"));
        }
        // Every queue is bound to the default exchange.
        if !route.source.is_empty() {
            self.bindings.push((destination, Binding { source: route.source, key, arguments }));
        }
        Ok(())
    }
}

impl HostChange {
    /// Reads a virtual host of a file, which has these fields in `metadata`, beside it, or in both places.
    pub(crate) fn parse(vhost: &Value) -> Result<HostChange, Exception> {
        let field =
            |name: &str| Some(&vhost["metadata"][name]).filter(|value| !value.is_null()).unwrap_or(&vhost[name]);
        let tags = match field("tags") {
            Value::String(text) => {
                Some(text.split(',').map(str::trim).filter(|tag| !tag.is_empty()).map(str::to_owned).collect())
            }
            list => typed(list.clone())?,
        };
        let default_queue_type = serde_json::from_value(field("default_queue_type").clone())
            .map_err(|_| invalid("default_queue_type must be classic, quorum or stream"))?;
        Ok(HostChange { description: field("description").as_str().map(str::to_owned), tags, default_queue_type })
    }

    pub(crate) fn apply(&self, settings: &mut HostSettings) {
        self.description.iter().for_each(|description| settings.description.clone_from(description));
        self.tags.iter().for_each(|tags| settings.tags.clone_from(tags));
        settings.default_queue_type = self.default_queue_type.unwrap_or(settings.default_queue_type);
    }
}

/// Reads a policy, and returns it with the result of its [check](Policy::check). That can take milliseconds.
pub(crate) fn policy_of(level: Level, name: &str, mut item: Value) -> Result<(Policy, Option<Needed>), Exception> {
    // The broker sets the author and the date.
    let is_read = |name: &str, value: &Value| !["host", "sinceMs"].contains(&name) && !value.is_null();
    item.as_object_mut().into_iter().for_each(|fields| fields.retain(|name, value| is_read(name, value)));
    let policy: Policy = serde_json::from_value(item).map_err(|error| invalid(error.to_string()))?;
    checked_table(Value::Object(policy.definition.clone()))?;
    policy.check(level, name).map(|needed| (policy, needed))
}

/// Its arguments may be stored as they are.
fn entity_of(item: Value) -> Result<Entity, Exception> {
    let entity: Entity = typed(item)?;
    checked_table(entity.arguments.clone()).map(|_| entity)
}

/// Windows writes a byte order mark, and its PowerShell redirects output as UTF-16.
pub(crate) fn text_of(file: &[u8]) -> Result<String, Exception> {
    java_properties::whole_text(file).map_err(|error| invalid(error.to_string()))
}

fn insert_once<T: PartialEq>(all: &mut BTreeMap<String, T>, name: String, spec: T) -> Result<(), Exception> {
    if !(1..=255).contains(&name.len()) {
        return Err(invalid("a name has 1 to 255 bytes"));
    }
    if all.get(&name).is_some_and(|earlier| *earlier != spec) {
        return Err(invalid("it is defined twice, in different ways"));
    }
    all.insert(name, spec);
    Ok(())
}

fn typed<T: DeserializeOwned>(item: Value) -> Result<T, Exception> {
    lenient_json::from_value(item).map_err(|error| invalid(error.to_string()))
}

/// Erlang writes an empty object as an empty list.
pub(crate) fn object(arguments: Value) -> Result<Object, Exception> {
    match arguments {
        Value::Object(fields) => Ok(fields),
        empty if empty.is_null() || empty.as_array().is_some_and(Vec::is_empty) => Ok(Object::new()),
        _ => Err(invalid("arguments, properties and headers must be objects")),
    }
}

/// Converts arguments or headers that are to be stored.
pub(crate) fn checked_table(fields: Value) -> Result<FieldTable, Exception> {
    fn fits(value: &Value, levels: u32) -> bool {
        match value {
            Value::Array(values) => levels > 0 && values.iter().all(|value| fits(value, levels - 1)),
            Value::Object(fields) => {
                let is_valid = |name: &str| name.len() <= 255 && !name.starts_with(RESERVED_PREFIX);
                levels > 0 && fields.iter().all(|(name, value)| is_valid(name) && fits(value, levels - 1))
            }
            // AMQP has no larger integer, and a double would round it.
            Value::Number(number) => number.is_i64() || number.is_f64(),
            _ => true,
        }
    }
    if !fits(&fields, codec::MAX_DEPTH) {
        return Err(invalid(format!(
            "its arguments or headers nest too deeply, have an integer above 2^63 - 1, or have a name of more than 255 \
             bytes or with the prefix {RESERVED_PREFIX}"
        )));
    }
    Ok(table_of(&object(fields)?))
}

fn table_of(fields: &Object) -> FieldTable {
    BTreeMap::from_iter(fields.iter().map(|(name, value)| (short(name), value_of(value)))).into()
}

fn value_of(value: &Value) -> AMQPValue {
    match value {
        Value::Null => AMQPValue::Void,
        Value::Bool(value) => AMQPValue::Boolean(*value),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => AMQPValue::LongLongInt(integer),
            None => AMQPValue::Double(number.as_f64().unwrap_or_default()),
        },
        Value::String(text) => text_value(text.as_str()),
        Value::Array(values) => AMQPValue::FieldArray(Vec::from_iter(values.iter().map(value_of)).into()),
        Value::Object(fields) => AMQPValue::FieldTable(table_of(fields)),
    }
}

fn invalid(why: impl Into<String>) -> Exception {
    Code::PreconditionFailed.because(why)
}
