//! Writes a definitions file that RabbitMQ and `importing` can read.
//!
//! Releases up to 0.5.0 have turned imported policies into arguments. Those become policies again, because applications
//! do not declare them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{Call, Rows, views};
use crate::definitions::OPERATOR_POLICY;
use crate::exception::Exception;
use crate::listener::RABBITMQ_VERSION;
use crate::policies::{Level, Policy};
use crate::records::ExchangeSpec;
use crate::routing::Name;
use crate::vhost::VirtualHost;

/// A policy names further objects until its pattern has this size. An import compiles only small patterns.
const PATTERN_BYTES: usize = 400;

/// The fields of the views that are no part of a definition.
const OMITTED: [&str; 8] = [
    "namespace",
    "topic",
    "state",
    "exclusive",
    "policy",
    "operator_policy",
    "effective_policy_definition",
    "properties_key",
];

struct File {
    sections: BTreeMap<&'static str, Rows>,
    /// The file of a single virtual host does not name it.
    names_vhosts: bool,
}

impl Call {
    /// Without `only`, the file has all virtual hosts whose tenants the caller administers.
    pub(super) async fn export(&self, only: Option<&str>) -> Result<String, Exception> {
        self.administered(only.unwrap_or("/")).await?;
        let sections = ["policies", "queues", "exchanges", "bindings", "parameters"].into_iter();
        let general = ["vhosts", "users", "permissions"].into_iter().filter(|_| only.is_none());
        let sections = sections.chain(general).map(|name| (name, Rows::new(self))).collect();
        let mut file = File { sections, names_vhosts: only.is_none() };
        let mut text = format!(r#"{{"rabbit_version":"{RABBITMQ_VERSION}","rabbitmq_version":"{RABBITMQ_VERSION}""#);
        for namespace in self.namespaces(only).await? {
            if self.shared.administers(&self.caller, namespace.tenant()).await? {
                let vhost = self.shared.vhost(namespace).await?;
                vhost.catch_up().await?;
                file.add_vhost(&self.shared.name_of(&vhost.namespace), &vhost).await?;
                if only.is_some() {
                    text += &format!(r#","metadata":{}"#, views::metadata(&vhost.policies().settings));
                }
            }
        }
        for (name, rows) in file.sections {
            text.extend([r#",""#, name, r#"":"#, &rows.finish()]);
        }
        Ok(text + "}")
    }
}

impl File {
    async fn add_vhost(&mut self, host: &str, vhost: &VirtualHost) -> Result<(), Exception> {
        let stored = vhost.policies();
        self.add("vhosts", views::vhost(host, &vhost.namespace, &stored.settings)).await?;
        for (name, policy) in stored.settings.policies(Level::Tenant) {
            self.add("policies", views::policy(host, name, policy)).await?;
        }
        for (name, Policy { pattern, apply_to, priority, definition, .. }) in stored.settings.policies(Level::Operator)
        {
            let value =
                json!({ "pattern": pattern, "apply-to": apply_to, "priority": priority, "definition": definition });
            self.add(
                "parameters",
                json!({ "vhost": host, "component": OPERATOR_POLICY, "name": name, "value": value }),
            )
            .await?;
        }
        let mut names = BTreeSet::from_iter(vhost.exchange_names().into_iter().map(Name::Exchange));
        names.extend(vhost.queues().iter().map(|queue| Name::Queue(queue.name.clone())));
        // The alternatives of the patterns, by section and definition.
        let mut policies = BTreeMap::<_, (Value, Vec<String>)>::new();
        for name in &names {
            let (section, view, definition) = match name {
                Name::Queue(name) => {
                    let Some(queue) = vhost.queue(name).filter(|queue| queue.spec.exclusive.is_none()) else {
                        continue;
                    };
                    let mut view = views::queue(host, &queue);
                    // RabbitMQ's import takes the type only from the arguments.
                    view["arguments"]["x-queue-type"] = view["type"].clone();
                    let definition = Some(Value::from(views::policy_definition(&queue.stored())))
                        .filter(|all| *all != json!({}) && view["policy"].is_null());
                    ("queues", Some(view), definition)
                }
                Name::Exchange(name) => {
                    let Some(mut spec) = vhost.exchange(name) else { continue };
                    let alternate = spec.alternate_exchange.take_if(|_| spec.has_policy);
                    let view = ExchangeSpec::built_in(name).is_none().then(|| views::exchange(host, name, &spec));
                    let alternate = alternate.filter(|_| stored.of_exchange(name).is_none());
                    ("exchanges", view, alternate.map(|alternate| json!({ "alternate-exchange": alternate })))
                }
            };
            if let Some(view) = view {
                self.add(section, view).await?;
            }
            for binding in vhost.bindings_to(name) {
                self.add("bindings", views::binding(host, name, &binding)).await?;
            }
            if let Some(definition) = definition {
                let (_, patterns) =
                    policies.entry((section, definition.to_string())).or_insert((definition, Vec::new()));
                match (patterns.last_mut(), regex::escape(name.parts().1)) {
                    (Some(last), escaped) if last.len() + escaped.len() < PATTERN_BYTES => last.extend(["|", &escaped]),
                    (_, escaped) => patterns.push(escaped),
                }
            }
        }
        for (number, ((section, _), (definition, patterns))) in policies.iter().enumerate() {
            for (part, pattern) in patterns.iter().enumerate() {
                // An earlier export may have been imported here.
                let mut name = format!("exported-{number}-{part}");
                while stored.settings.policies(Level::Tenant).contains_key(&name) {
                    name.push('+');
                }
                let policy = json!({
                    "vhost": host,
                    "name": name,
                    "pattern": format!("^({pattern})$"),
                    "apply-to": section,
                    "priority": 0,
                    "definition": definition,
                });
                self.add("policies", policy).await?;
            }
        }
        Ok(())
    }

    async fn add(&mut self, section: &str, mut view: Value) -> Result<(), Exception> {
        if let Some(fields) = view.as_object_mut() {
            fields.retain(|name, _| !OMITTED.contains(&name.as_str()) && (self.names_vhosts || name != "vhost"));
        }
        tokio::task::coop::consume_budget().await;
        self.sections.get_mut(section).map_or(Ok(()), |rows| rows.push(&view.to_string()))
    }
}
