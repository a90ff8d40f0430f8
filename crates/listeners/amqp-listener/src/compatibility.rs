//! Tries the import of a definitions file without a broker, for a check of RabbitMQ before a move. No I/O.

use std::collections::BTreeMap;

use amq_protocol::types::{AMQPValue, FieldTable};
use broker::api::NamespaceName;
use serde_json::Value;

use crate::admission::{NAMING_RULE, namespace_in};
use crate::codec::short;
use crate::definitions::{Declarations, Definitions, text_of};
use crate::exception::{Code, Exception};
use crate::queue::topic_of;
use crate::records::{ExchangeSpec, QueueArguments};
use crate::routing::check_binding;
use crate::{retries, unparsed};

pub use crate::definitions::{OPERATOR_POLICY, SECTIONS, SKIPPED};
pub use crate::policies::MAX_POLICIES;

/// An import that stores nothing. Add the objects in the order of [`SECTIONS`].
pub struct TrialImport {
    tenant: String,
    accepted: Definitions,
    /// The virtual host that has taken each namespace.
    taken: BTreeMap<NamespaceName, String>,
}

/// Parses a definitions file in one of the encodings that an import reads. The error quotes nothing of the file.
pub fn read_definitions(file: &[u8]) -> Result<Value, String> {
    let text = text_of(file).map_err(|refusal| refusal.text)?;
    serde_json::from_str(&text).map_err(|error| format!("it is not JSON: {error}"))
}

impl TrialImport {
    /// `tenant` is the value of `amqpTenant`.
    pub fn new(tenant: &str) -> TrialImport {
        TrialImport { tenant: tenant.to_owned(), accepted: Definitions::default(), taken: BTreeMap::new() }
    }

    /// Returns the namespace of a virtual host, or the reason why it gets none.
    pub fn namespace(&mut self, vhost: &str) -> Result<NamespaceName, String> {
        let namespace = namespace_in(&self.tenant, vhost);
        let namespace = namespace.ok_or_else(|| format!("it cannot be a namespace: {NAMING_RULE}"))?;
        match self.taken.entry(namespace.clone()).or_insert_with(|| vhost.to_owned()) {
            first if first == vhost => Ok(namespace),
            first => Err(format!("it and the vhost '{first}' would both be {namespace}")),
        }
    }

    /// Returns the arguments or policy keys of an object that have no effect, or the reason why an import refuses it.
    pub fn add(&mut self, section: &str, vhost: &str, item: &Value) -> Result<Vec<String>, String> {
        self.try_add(section, vhost, item).map_err(|refusal| refusal.text)
    }

    /// Returns the reason why an import leaves out one of the `parameters` that is an [`OPERATOR_POLICY`].
    pub fn add_operator_policy(&mut self, vhost: &str, item: &Value) -> Result<(), String> {
        self.accepted.add_operator_policy(Some(vhost), item).map_err(|refusal| refusal.text)
    }

    fn try_add(&mut self, section: &str, vhost: &str, item: &Value) -> Result<Vec<String>, Exception> {
        self.accepted.add(section, vhost, item.clone())?;
        let name = item["name"].as_str().unwrap_or_default();
        let declared = self.accepted.vhosts.entry(vhost.to_owned()).or_default();
        Ok(match section {
            "policies" => {
                unparsed::check_policy(&declared.policies[name].definition)?;
                declared.policies[name].unsupported().into_iter().map(str::to_owned).collect()
            }
            "exchanges" => {
                let unparsed = declared.exchanges.get(name).and_then(|spec| spec.unparsed.as_deref());
                unparsed.into_iter().flat_map(|arguments| arguments.keys().cloned()).collect()
            }
            "queues" => {
                namespace_in(&self.tenant, vhost).map(|namespace| topic_of(&namespace, name)).transpose()?;
                let queue = declared.queues.get(name);
                queue.map_or(Ok(()), unparsed::check_queue)?;
                let is_quorum = queue.is_some_and(|spec| spec.arguments.quorum);
                let is_retry =
                    |name: &str| is_quorum && name.strip_prefix("x-").is_some_and(|key| retries::KEYS.contains(&key));
                let arguments = item["arguments"].as_object().into_iter().flat_map(|arguments| arguments.keys());
                arguments.filter(|argument| is_unknown(argument) && !is_retry(argument)).cloned().collect()
            }
            "bindings" => check_last_binding(declared).map(|()| Vec::new())?,
            _ => Vec::new(),
        })
    }
}

/// No known argument of a queue takes an empty value.
fn is_unknown(argument: &str) -> bool {
    let table = FieldTable::from(BTreeMap::from([(short(argument), AMQPValue::Void)]));
    QueueArguments::parse(&table).is_ok()
}

fn check_last_binding(declared: &mut Declarations) -> Result<(), Exception> {
    let Some((_, binding)) = declared.bindings.pop() else { return Ok(()) };
    match declared.exchanges.get(&binding.source).or(ExchangeSpec::built_in(&binding.source)) {
        Some(source) => check_binding(source.kind, &binding),
        None => Err(Code::NotFound.because(format!("Hulse would not have the exchange '{}'", binding.source))),
    }
}
