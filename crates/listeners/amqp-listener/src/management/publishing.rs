//! Publishes one message, with the checks that an AMQP client passes. It is answered when the message is durable.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::Purpose;
use bytes::Bytes;
use gateway::now_ms;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::changing::checked_name;
use super::{Answer, Call, bad_request};
use crate::admission::role_of;
use crate::codec::{self, FRAME_OVERHEAD};
use crate::content::Content;
use crate::definitions::{checked_table, object};
use crate::delaying;
use crate::exception::{Code, Exception};
use crate::exchange_rights::covering;
use crate::forwarding::{Copies, Forwarder};
use crate::listener::max_body_bytes;
use crate::properties::{Field, Properties};
use crate::routing::Routed;
use crate::vhost::VirtualHost;

pub(super) const PROPERTIES: [(&str, Field); 14] = [
    ("content_type", Field::ContentType),
    ("content_encoding", Field::ContentEncoding),
    ("headers", Field::Headers),
    ("delivery_mode", Field::DeliveryMode),
    ("priority", Field::Priority),
    ("correlation_id", Field::CorrelationId),
    ("reply_to", Field::ReplyTo),
    ("expiration", Field::Expiration),
    ("message_id", Field::MessageId),
    ("timestamp", Field::Timestamp),
    ("type", Field::Type),
    ("user_id", Field::UserId),
    ("app_id", Field::AppId),
    ("cluster_id", Field::ClusterId),
];

/// The bytes of a content header's frame other than the properties.
const HEADER_OVERHEAD_BYTES: usize = FRAME_OVERHEAD + 12;

/// A publish that takes longer counts among the [waiting requests](crate::listener::Shared::waiting_requests).
const UNCOUNTED_TIME: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
struct Body {
    routing_key: String,
    payload: String,
    payload_encoding: String,
    #[serde(default)]
    properties: Value,
}

impl Call {
    pub(super) async fn publish(&self, vhost: &str, exchange: &str, body: Bytes) -> Result<Answer, Exception> {
        let vhost = self.enter(vhost).await?;
        let _held_until_answered = self.admit_long_request(&vhost, body.len())?;
        let account = self.shared.waiting_requests.account(vhost.namespace.tenant(), Purpose::Count);
        let mut publishing = Box::pin(self.publish_in(vhost, exchange, body));
        if let Ok(answer) = timeout(UNCOUNTED_TIME, &mut publishing).await {
            return answer;
        }
        let _waiting = account.try_charge(1).map_err(|exceeded| {
            Code::InternalError.because(format!("{exceeded}: the message may not be stored, so send it again later"))
        })?;
        publishing.await
    }

    async fn publish_in(&self, vhost: Arc<VirtualHost>, exchange: &str, body: Bytes) -> Result<Answer, Exception> {
        if !exchange.is_empty() {
            self.declarer(&vhost).open_exchange(exchange).await?;
        }
        let (body, _charge) = self.parse::<Body>(vhost.namespace.tenant(), body).await?;
        let mut content = self.content_of(exchange, body)?;
        let (headers, message) = content.accept(now_ms())?;
        delaying::check_header(&vhost, &content, &headers)?;
        vhost.catch_up_briefly().await;
        vhost.require_current().await?;
        let mut copies = Copies { message, queues: vhost.route(&Routed::of(&content, &headers)) };
        let publisher = self.session.through(covering(&vhost, &Routed::of(&content, &headers)));
        let is_routed = !copies.queues.is_empty();
        let delayed = delaying::divert(&vhost, &self.session, &content, &headers, &mut copies).await?;
        self.shared.published.fetch_add(1, Relaxed);
        self.shared.unroutable.fetch_add(u64::from(!is_routed && delayed.is_empty()), Relaxed);
        let (mut forwarder, mut refusal) = (Forwarder::new(&vhost, publisher.clone()), None);
        forwarder.send(delayed, ()).await;
        for queue in &copies.queues {
            match forwarder.offer(&publisher, queue, &copies.message, ()).await {
                Ok(true) => {}
                Ok(false) => {
                    refusal = Some(bad_request(format!("queue '{}' is full, and rejects publishes", queue.name)))
                }
                Err(error) => refusal = Some(error.into()),
            }
        }
        let failure = forwarder.flush().await.pop().map(|((), error)| error.into());
        refusal.or(failure).map_or_else(|| Ok(Answer::Json(json!({ "routed": is_routed }).to_string())), Err)
    }

    fn content_of(&self, exchange: &str, body: Body) -> Result<Content, Exception> {
        let payload = match body.payload_encoding.as_str() {
            "string" => body.payload.into_bytes(),
            "base64" => {
                lenient_json::decode_base64(body.payload).map_err(|_| bad_request("the payload is not Base64"))?
            }
            _ => return Err(bad_request("payload_encoding must be string or base64")),
        };
        let mut content = Content::new(
            checked_name(exchange)?.into(),
            checked_name(&body.routing_key)?.into(),
            Properties::default().encode().into(),
            payload.into(),
        );
        for (name, value) in object(body.properties)?.into_iter().filter(|(_, value)| !value.is_null()) {
            // RabbitMQ ignores other names too.
            if let Some((_, field)) = PROPERTIES.into_iter().find(|(known, _)| *known == name) {
                content.set(field, Some(&encode(field, &name, value)?));
            }
        }
        // Consumers would close their connections at a content header that exceeds a frame.
        let max_properties = self.shared.settings.max_frame_bytes as usize - HEADER_OVERHEAD_BYTES;
        let max_body = max_body_bytes(self.session.broker());
        if content.properties.len() > max_properties || content.body.len() > max_body {
            return Err(bad_request(format!(
                "the properties may have {max_properties} bytes, and the payload {max_body}"
            )));
        }
        role_of(&self.caller).map_or(Ok(()), |role| content.properties().check_user(role))?;
        Ok(content)
    }
}

fn encode(field: Field, name: &str, value: Value) -> Result<Vec<u8>, Exception> {
    let text = match value {
        _ if field == Field::Headers => return Ok(codec::encode_table(&checked_table(value)?)),
        Value::String(text) => Some(text),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    };
    let (bytes, expected) = match field {
        Field::DeliveryMode | Field::Priority => (text.and_then(|text| Some(vec![text.parse().ok()?])), "0 to 255"),
        Field::Timestamp => {
            (text.and_then(|text| Some(text.parse::<u64>().ok()?.to_be_bytes().into())), "Unix seconds")
        }
        _ => (text.filter(|text| text.len() <= 255).map(String::into_bytes), "a string of at most 255 bytes"),
    };
    bytes.ok_or_else(|| bad_request(format!("the property {name} must be {expected}")))
}
