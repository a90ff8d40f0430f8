//! The opening of a connection: protocol header, authentication, tuning, and the choice of the virtual host.

use std::net::SocketAddr;
use std::sync::Arc;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{AMQPMethod as Method, OpenOk, Start, StartOk, Tune, TuneOk};
use amq_protocol::types::{AMQPValue, FieldTable};
use bytes::BufMut;
use gateway::{Credentials, Principal};
use network::{Intake, SMALL_FRAME, Transport};

use super::Stop;
use crate::codec::{self, Frame, Frames, PROTOCOL_HEADER, as_text, table, text_value};
use crate::exception::{Code, Exception};
use crate::listener::{RABBITMQ_VERSION, Shared};
use crate::vhost::VirtualHost;

/// The smallest frame size that the standard lets a client ask for.
const MIN_FRAME_BYTES: u32 = 4096;

/// What a client and this broker have agreed on.
pub(super) struct Terms {
    pub(super) principal: Principal,
    /// The name under which the client has logged in.
    pub(super) user: String,
    pub(super) vhost: Arc<VirtualHost>,
    pub(super) tuning: TuneOk,
    /// The client's library and its version.
    pub(super) product: String,
    pub(super) takes_cancel: bool,
    pub(super) takes_blocked: bool,
    /// The name that the application has given the connection, if any.
    pub(super) label: String,
}

pub(super) async fn negotiate(shared: &Shared, transport: &mut Transport<Frames>) -> Result<Terms, Stop> {
    while transport.input().len() < PROTOCOL_HEADER.len() {
        transport.io(Intake::Requests).await?;
    }
    if transport.input().split_to(PROTOCOL_HEADER.len()) != PROTOCOL_HEADER[..] {
        // This is how AMQP 0.9.1 and 1.0 both refuse a version.
        transport.encode(|out| out.put_slice(PROTOCOL_HEADER));
        return Err(Stop::Silently("the client does not speak AMQP 0.9.1"));
    }
    send(transport, Method::Start(start(shared, transport.certificate().is_some())));
    let Method::StartOk(start_ok) = receive(transport).await? else { return Err(expected("start-ok")) };
    let client = &start_ok.client_properties;
    let certificate = transport.certificate().map(<[u8]>::to_vec);
    let login = log_in(shared, &start_ok, certificate, transport.remote());
    let Some((user, principal)) = transport.unless_closed(login).await? else {
        let text = format!("Login was refused using authentication mechanism {}", start_ok.mechanism);
        let takes_close = has_capability(client, "authentication_failure_close");
        return Err(if takes_close {
            Code::AccessRefused.because(text).into()
        } else {
            Stop::Silently("login refused")
        });
    };
    let settings = &shared.settings;
    let offer = Tune {
        channel_max: settings.max_channels,
        frame_max: settings.max_frame_bytes,
        heartbeat: settings.heartbeat_seconds,
    };
    send(transport, Method::Tune(offer.clone()));
    let Method::TuneOk(wish) = receive(transport).await? else { return Err(expected("tune-ok")) };
    let tuning = agree(&offer, wish)?;
    let Method::Open(open) = receive(transport).await? else { return Err(expected("open")) };
    let name = open.virtual_host.as_str();
    let refused = || {
        if let Some(role) = principal.caller.role() {
            telemetry::audit_refusal(Some(role), None, principal.caller.address(), &"virtual host", name);
        }
        Code::NotAllowed.because(format!("vhost '{name}' does not exist, or access to it is refused"))
    };
    let namespace = transport.unless_closed(shared.admit(&principal.caller, name)).await??.ok_or_else(refused)?;
    let vhost = transport.unless_closed(shared.vhost(namespace)).await??;
    send(transport, Method::OpenOk(OpenOk {}));
    let text = |name| client.inner().get(name).and_then(as_text).unwrap_or_default();
    let product = format!("{:.60} {:.20}", text("product"), text("version"));
    let takes_cancel = has_capability(client, "consumer_cancel_notify");
    Ok(Terms {
        principal,
        user,
        vhost,
        tuning,
        product,
        takes_cancel,
        takes_blocked: has_capability(client, "connection.blocked"),
        label: format!("{:.255}", text("connection_name")),
    })
}

fn start(shared: &Shared, has_certificate: bool) -> Start {
    let capabilities = [
        "publisher_confirms",
        "exchange_exchange_bindings",
        "basic.nack",
        "consumer_cancel_notify",
        "connection.blocked",
        "consumer_priorities",
        "authentication_failure_close",
        "per_consumer_qos",
        "direct_reply_to",
    ];
    Start {
        version_major: 0,
        version_minor: 9,
        server_properties: table([
            ("capabilities", AMQPValue::FieldTable(table(capabilities.map(|name| (name, AMQPValue::Boolean(true)))))),
            ("cluster_name", text_value(shared.gateway.broker().config().cluster.as_str())),
            ("product", text_value("Hulse")),
            ("version", text_value(RABBITMQ_VERSION)),
            ("hulse_version", text_value(env!("CARGO_PKG_VERSION"))),
        ]),
        mechanisms: if has_certificate { "PLAIN AMQPLAIN EXTERNAL" } else { "PLAIN AMQPLAIN" }.into(),
        locales: "en_US".into(),
    }
}

async fn log_in(
    shared: &Shared,
    start_ok: &StartOk,
    certificate: Option<Vec<u8>>,
    peer: SocketAddr,
) -> Option<(String, Principal)> {
    let (response, fields) = (start_ok.response.as_bytes(), std::cell::OnceCell::new());
    let (user, password) = match start_ok.mechanism.as_str() {
        "PLAIN" => {
            let mut parts = response.splitn(3, |byte| *byte == 0).skip(1);
            (Some(str::from_utf8(parts.next()?).ok()?), Some(parts.next()?))
        }
        "AMQPLAIN" => {
            // The response is a table without its length.
            let decoded = codec::decode_table(&[&(response.len() as u32).to_be_bytes(), response].concat())?;
            let fields: &FieldTable = fields.get_or_init(|| decoded);
            let text = |name| fields.inner().get(name).and_then(as_text);
            (Some(text("LOGIN")?), Some(text("PASSWORD")?.as_bytes()))
        }
        "EXTERNAL" => (None, None),
        _ => return None,
    };
    let credentials = Credentials { user, password, certificate: certificate.as_deref() };
    let authenticator = shared.settings.authenticator.as_ref();
    let principal = gateway::authenticate("AMQP", authenticator, credentials, peer).await.ok()?;
    shared.gateway.broker().roles().until_home_is_known(principal.roles()).await;
    Some((principal.role.as_deref().or(user).unwrap_or_default().to_owned(), principal))
}

/// A wish of 0 means that the client has no limit of its own.
fn agree(offer: &Tune, wish: TuneOk) -> Result<TuneOk, Exception> {
    let channel_max = if wish.channel_max == 0 { offer.channel_max } else { wish.channel_max };
    let frame_max = if wish.frame_max == 0 { offer.frame_max } else { wish.frame_max };
    if channel_max > offer.channel_max || !(MIN_FRAME_BYTES..=offer.frame_max).contains(&frame_max) {
        let Tune { channel_max, frame_max, .. } = offer;
        let text =
            format!("channel_max must be at most {channel_max}, and frame_max from {MIN_FRAME_BYTES} to {frame_max}");
        return Err(Code::NotAllowed.because(text));
    }
    Ok(TuneOk { channel_max, frame_max, heartbeat: wish.heartbeat })
}

fn has_capability(client: &FieldTable, name: &str) -> bool {
    let capabilities = client.inner().get("capabilities").and_then(AMQPValue::as_field_table);
    capabilities.is_some_and(|all| all.inner().get(name) == Some(&AMQPValue::Boolean(true)))
}

fn send(transport: &mut Transport<Frames>, method: Method) {
    transport.encode(|out| codec::put_method(out, 0, &AMQPClass::Connection(method)));
}

/// A stranger must not send large frames, because they use the memory that is reserved for messages.
async fn receive(transport: &mut Transport<Frames>) -> Result<Method, Stop> {
    loop {
        match transport.next_frame(SMALL_FRAME)?.map(codec::decode).transpose()? {
            Some((0, Frame::Method(AMQPClass::Connection(Method::Close(_))))) => return Err(Stop::ByClient),
            Some((0, Frame::Method(AMQPClass::Connection(method)))) => return Ok(method),
            Some((_, Frame::Heartbeat)) => {}
            Some(_) => return Err(Code::CommandInvalid.because("the connection is not open yet").into()),
            None => transport.io(Intake::Requests).await?,
        }
    }
}

fn expected(method: &str) -> Stop {
    Code::CommandInvalid.because(format!("expected connection.{method}")).into()
}
