//! Declares, binds and deletes, with the checks that an AMQP client passes.

use amq_protocol::protocol::{exchange, queue};
use amq_protocol::types::ShortString;
use bytes::Bytes;
use pulsar_proto::topic_name::encode_form;
use serde::Deserialize;
use serde_json::Value;

use super::{Answer, Call, Selection, bad_request, not_found, views};
use crate::codec::{short, text_value};
use crate::declarer;
use crate::definitions::checked_table;
use crate::exception::Exception;
use crate::routing::Name;

/// The body of a declaration or a binding.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Body {
    #[serde(rename = "type")]
    kind: Option<String>,
    durable: Option<bool>,
    auto_delete: bool,
    exclusive: bool,
    internal: bool,
    routing_key: String,
    arguments: Value,
}

impl Call {
    pub(super) async fn declare_queue(&self, vhost: &str, name: &str, body: Bytes) -> Result<Answer, Exception> {
        let vhost = self.enter(vhost).await?;
        let (body, _charge) = self.parse::<Body>(vhost.namespace.tenant(), body).await?;
        if body.exclusive {
            return Err(bad_request("only a connection can declare an exclusive queue"));
        }
        let mut declare = queue::Declare {
            queue: checked_name(name)?,
            durable: body.durable.unwrap_or(true),
            auto_delete: body.auto_delete,
            arguments: checked_table(body.arguments)?,
            ..queue::Declare::default()
        };
        if let Some(kind) = body.kind.filter(|kind| !kind.is_empty() && !declare.arguments.contains_key("x-queue-type"))
        {
            declare.arguments.insert(short("x-queue-type"), text_value(kind));
        }
        let (queue, is_new) = self.declarer(&vhost).ensure_queue(name, &declare).await?;
        vhost.announce(&Name::Queue(name.to_owned())).await?;
        vhost.touch(&queue).await?;
        Ok(if is_new { Answer::Created(None) } else { Answer::NoContent })
    }

    pub(super) async fn delete_queue(&self, vhost: &str, name: &str, query: &Selection) -> Result<Answer, Exception> {
        let vhost = self.enter(vhost).await?;
        let queue = self.declarer(&vhost).readable_queue(name).await?;
        self.declarer(&vhost).may_configure(&Name::Queue(name.to_owned())).await?;
        let delete = queue::Delete { if_unused: query.if_unused, if_empty: query.if_empty, ..queue::Delete::default() };
        declarer::check_conditions(&vhost, &queue, &delete).await?;
        vhost.delete_queue(&queue).await.map(|()| Answer::NoContent)
    }

    pub(super) async fn purge_queue(&self, vhost: &str, name: &str) -> Result<Answer, Exception> {
        let vhost = self.enter(vhost).await?;
        let queue = self.declarer(&vhost).readable_queue(name).await?;
        declarer::purge(&vhost, &self.caller, &queue).await.map(|_| Answer::NoContent)
    }

    pub(super) async fn declare_exchange(&self, vhost: &str, name: &str, body: Bytes) -> Result<Answer, Exception> {
        let vhost = self.enter(vhost).await?;
        let (body, _charge) = self.parse::<Body>(vhost.namespace.tenant(), body).await?;
        let declare = exchange::Declare {
            exchange: checked_name(name)?,
            kind: checked_name(body.kind.as_deref().unwrap_or("direct"))?,
            durable: body.durable.unwrap_or(true),
            auto_delete: body.auto_delete,
            internal: body.internal,
            arguments: checked_table(body.arguments)?,
            ..exchange::Declare::default()
        };
        let is_new = vhost.exchange(name).is_none();
        self.declarer(&vhost).declare_exchange(&declare).await?;
        Ok(if is_new { Answer::Created(None) } else { Answer::NoContent })
    }

    pub(super) async fn delete_exchange(
        &self,
        vhost: &str,
        name: &str,
        query: &Selection,
    ) -> Result<Answer, Exception> {
        let vhost = self.enter(vhost).await?;
        let delete = exchange::Delete { exchange: checked_name(name)?, if_unused: query.if_unused, nowait: false };
        let existed = vhost.exchange(name).is_some();
        self.declarer(&vhost).delete_exchange(&delete).await?;
        existed.then_some(Answer::NoContent).ok_or_else(not_found)
    }

    pub(super) async fn bind(
        &self,
        vhost: &str,
        source: &str,
        destination: &Name,
        body: Bytes,
    ) -> Result<Answer, Exception> {
        let vhost = self.enter(vhost).await?;
        let (body, _charge) = self.parse::<Body>(vhost.namespace.tenant(), body).await?;
        let binding =
            declarer::binding(checked_name(source)?, checked_name(&body.routing_key)?, checked_table(body.arguments)?)?;
        self.declarer(&vhost).bind(destination, &binding).await?;
        let location = [destination.parts().1, &views::properties_key(&binding)].map(encode_form).join("/");
        Ok(Answer::Created(Some(location.replace('+', "%20"))))
    }

    pub(super) async fn unbind(
        &self,
        vhost: &str,
        source: &str,
        destination: &Name,
        key: &str,
    ) -> Result<Answer, Exception> {
        let vhost = self.enter(vhost).await?;
        let binding = self.binding(&vhost, source, destination, key).await?;
        self.declarer(&vhost).unbind(destination, &binding).await.map(|()| Answer::NoContent)
    }
}

pub(super) fn checked_name(name: &str) -> Result<ShortString, Exception> {
    if name.len() <= 255 { Ok(short(name)) } else { Err(bad_request("a name or key has at most 255 bytes")) }
}
