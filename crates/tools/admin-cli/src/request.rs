//! Builds the HTTP request for a verb from its template and values.

use bytes::Bytes;
use pulsar_proto::NamespaceName;
use pulsar_proto::topic_name::encode_form;
use serde_json::Value;

use crate::command_line::Invocation;
use crate::failure::Failure;
use crate::table::{Action, Guard, Template};
use crate::values;

/// An admin API request, ready to be sent to any host.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Request {
    pub(crate) method: &'static str,
    /// The path, including the query string.
    pub(crate) path: String,
    pub(crate) body: Option<Bytes>,
    pub(crate) content_type: &'static str,
}

impl Request {
    pub(crate) fn new(method: &'static str, path: String, body: Option<Value>) -> Request {
        Request { method, path, body: body.map(|body| body.to_string().into()), content_type: "application/json" }
    }

    pub(crate) fn get(path: String) -> Request {
        Request::new("GET", path, None)
    }
}

impl Invocation {
    /// Returns the action to perform. A verb lists alternative steps, each with guards (conditions on the given
    /// options); the first step whose guards all hold is chosen.
    pub(crate) fn action(&self) -> Result<&Action, Failure> {
        let holds = |guard: &Guard| match guard {
            Guard::Given(name) => self.values.get(name).is_some_and(|value| *value != Value::Bool(false)),
            Guard::Missing(name) => !self.values.contains_key(name),
            Guard::Is(name, value) => self.values.get(name).map(plain).as_deref() == Some(*value),
        };
        let step = self.verb.steps.iter().find(|step| step.guards.iter().all(holds));
        step.map(|step| &step.action).ok_or_else(|| Failure::Usage("these options cannot be combined".to_owned()))
    }

    pub(crate) fn request(&self, template: &Template) -> Result<Request, Failure> {
        let path = self.path(&template.path);
        if let Some(placeholder) = template.body.and_then(|body| body.strip_prefix("text $")) {
            return Ok(Request {
                body: Some(self.text(placeholder).to_owned().into()),
                ..Request::new(template.method, path, None)
            });
        }
        let body = template.body.map(|body| self.body(body)).transpose()?;
        Ok(Request::new(template.method, path, body.flatten()))
    }

    /// Expands the `{x}` placeholders of a path template. A query parameter without a value is omitted.
    pub(crate) fn path(&self, template: &str) -> String {
        let (path, query) = template.split_once('?').unwrap_or((template, ""));
        let is_absolute =
            ["/admin/", "/api/", "/lookup/", "/proxy-stats/", "/status.html"].iter().any(|root| path.starts_with(root));
        // Legacy v1 names, which include a cluster, use the v1 API paths.
        let version = if self.has_v1_name() { "/admin" } else { "/admin/v2" };
        let mut out = if is_absolute { "" } else { version }.to_owned();
        out.push_str(&self.filled(path).unwrap_or_default());
        let parts = query.split('&').flat_map(|part| self.query(part)).filter(|part| !part.is_empty());
        for (at, part) in parts.enumerate() {
            out.push(if at == 0 { '?' } else { '&' });
            out.push_str(&part);
        }
        out
    }

    fn has_v1_name(&self) -> bool {
        let namespace = || NamespaceName::parse(self.text("namespace")).ok()?.cluster().map(|_| ());
        let topic = || self.topic().ok()?.cluster().map(|_| ());
        namespace().or_else(topic).is_some()
    }

    /// Expands one query parameter. A list value repeats the parameter for each item.
    fn query(&self, template: &str) -> Vec<String> {
        let placeholder =
            template.split_once("={").and_then(|(name, placeholder)| Some((name, placeholder.strip_suffix('}')?)));
        match placeholder.and_then(|(name, placeholder)| Some((name, self.values.get(placeholder)?.as_array()?))) {
            Some((name, items)) => {
                items.iter().map(|item| format!("{name}={}", http_client::escaped(&plain(item)))).collect()
            }
            None => self.filled(template).into_iter().collect(),
        }
    }

    /// Replaces each `{x}` in `template`. Returns `None` if one of them has no value.
    fn filled(&self, template: &str) -> Option<String> {
        let mut out = String::new();
        let mut rest = template;
        while let Some((before, after)) = rest.split_once('{') {
            let (name, after) = after.split_once('}')?;
            out.push_str(before);
            // On a topic's own `subscription` routes, servers form-decode the name after the usual percent-decoding.
            if name == "subscription" && out.ends_with("/subscription/") && !self.values.contains_key("namespace") {
                out.push_str(&http_client::escaped(&encode_form(self.text(name))));
            } else {
                out.push_str(&self.placeholder_value(name)?);
            }
            rest = after;
        }
        out.push_str(rest);
        Some(out)
    }

    /// Returns the value of placeholder `name`, encoded for use in a URL.
    fn placeholder_value(&self, name: &str) -> Option<String> {
        match name {
            "topic" | "persistent" => Some(values::topic(self.values.get(name)?.as_str()?).ok()?.rest_path()),
            // Schema paths name the topic without its domain.
            "schema-topic" => {
                let path = self
                    .topic()
                    .or_else(|_| values::topic(self.text("topic")).map_err(Failure::Usage))
                    .ok()?
                    .rest_path();
                path.split_once('/').map(|(_, path)| path.to_owned())
            }
            // The slashes in these values are path separators and are not escaped.
            "namespace" | "tenant/cluster" => self.values.get(name)?.as_str().map(str::to_owned),
            "package" if self.text(name).contains('@') => values::package(self.text(name)),
            "package" => values::package(&format!("{}@latest", self.text(name))),
            "package-versions" => values::package(self.text("package").split('@').next()?),
            "function" => match self.text("fqfn") {
                "" => Some(format!("{}/{}/{}", self.text("tenant"), self.text("namespace"), self.text("name"))),
                whole => Some(whole.to_owned()),
            },
            _ => Some(http_client::escaped(&plain(self.values.get(name)?))),
        }
    }

    /// Expands the `$x` and `$x.y` placeholders of a body template. Object fields without a value are omitted. Returns
    /// `None` if the whole body has no value.
    pub(crate) fn body(&self, template: &str) -> Result<Option<Value>, Failure> {
        let shared =
            template.strip_prefix('$').and_then(|name| self.verb.bodies.iter().find(|(body, _)| *body == name));
        let template = shared.map_or(template, |(_, body)| body);
        let quoted = quote_placeholders(template);
        let tree: Value =
            serde_json::from_str(&quoted).map_err(|error| Failure::Usage(format!("{template}: {error}")))?;
        Ok(self.fill(tree))
    }

    fn fill(&self, tree: Value) -> Option<Value> {
        match tree {
            Value::String(text) => match text.strip_prefix('$') {
                Some("position.partitionIndex") => {
                    let partition = self.topic().ok()?.partition_index();
                    Some(partition.map_or(Value::from(-1), Value::from))
                }
                Some(placeholder) => match placeholder.split_once('.') {
                    Some((name, field)) => self.values.get(name)?.get(field).cloned(),
                    None => self.values.get(placeholder).cloned(),
                },
                None => Some(Value::String(text)),
            },
            Value::Object(fields) => {
                Some(fields.into_iter().filter_map(|(key, value)| Some((key, self.fill(value)?))).collect())
            }
            other => Some(other),
        }
    }
}

/// Formats a string without quotes and a list as comma-separated items.
fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Turns a body template into valid JSON by replacing `$x` with `"$x"`.
fn quote_placeholders(template: &str) -> String {
    let mut out = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once('$') {
        let end = after.find(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c)).unwrap_or(after.len());
        out.push_str(&format!("{before}\"${}\"", &after[..end]));
        rest = &after[end..];
    }
    out + rest
}
