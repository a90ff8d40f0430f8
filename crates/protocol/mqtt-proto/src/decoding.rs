//! Bytes to packets.

use bytes::Bytes;

use crate::packet::{
    Ack, ConnAck, Connect, Packet, Publish, QoS, RETURN_CODES, Reason, SubscribeOptions, Version, Violation, Will, kind,
};
use crate::properties::{Id, Properties};
use crate::topic;
use crate::wire::{Reader, packet_body};

/// The most filters of one packet.
const MAX_FILTERS: usize = 1024;

/// Returns the version that a CONNECT asks for, even if the rest of it is malformed.
///
/// # Errors
/// [`Reason::UNSUPPORTED_VERSION`] if it is MQTT of another level. Any other reason means that it is not MQTT.
pub fn connect_version(packet: &Bytes) -> Result<Version, Violation> {
    match packet_body(packet.clone())? {
        (0x10, body) => version_of(&mut Reader(body)).map(|(version, _)| version),
        _ => Err(Violation::protocol_error("the first packet is not a CONNECT")),
    }
}

/// Decodes one whole packet of a connection with the given version. A CONNECT states its own version.
pub fn decode(packet: Bytes, version: Version) -> Result<Packet, Violation> {
    let (first, body) = packet_body(packet)?;
    let (kind, flags) = (first >> 4, first & 15);
    // MQTT 3.1 sets DUP on any packet that is sent again.
    let ignored = if version == Version::V31 { 8 } else { 0 };
    if kind != kind::PUBLISH && flags & !ignored != kind::flags(kind) {
        return Err(Violation::malformed("the flags of the fixed header are wrong"));
    }
    let mut body = Body { reader: Reader(body), kind, version };
    let packet = match kind {
        kind::CONNECT => Packet::Connect(Box::new(body.connect()?)),
        kind::CONNACK => Packet::ConnAck(body.connack()?),
        kind::PUBLISH => Packet::Publish(body.publish(flags)?),
        kind::PUBACK => Packet::PubAck(body.ack()?),
        kind::PUBREC => Packet::PubRec(body.ack()?),
        kind::PUBREL => Packet::PubRel(body.ack()?),
        kind::PUBCOMP => Packet::PubComp(body.ack()?),
        kind::SUBSCRIBE => {
            Packet::Subscribe { id: body.id()?, properties: body.properties()?, filters: body.list(Body::filter)? }
        }
        kind::SUBACK => {
            Packet::SubAck { id: body.id()?, properties: body.properties()?, reasons: body.list(Body::reason)? }
        }
        kind::UNSUBSCRIBE => {
            let (id, properties) = (body.id()?, body.properties()?);
            Packet::Unsubscribe { id, properties, filters: body.list(|body| body.reader.text())? }
        }
        kind::UNSUBACK => {
            let (id, properties) = (body.id()?, body.properties()?);
            let reasons = if version == Version::V5 { body.list(Body::reason)? } else { Vec::new() };
            Packet::UnsubAck { id, properties, reasons }
        }
        kind::PINGREQ => Packet::PingReq,
        kind::PINGRESP => Packet::PingResp,
        kind::DISCONNECT => body.outcome().map(|(reason, properties)| Packet::Disconnect { reason, properties })?,
        kind::AUTH if version == Version::V5 => {
            body.outcome().map(|(reason, properties)| Packet::Auth { reason, properties })?
        }
        _ => return Err(Violation::malformed("the packet type is reserved")),
    };
    if body.reader.is_empty() { Ok(packet) } else { Err(Violation::malformed("the packet has bytes after its end")) }
}

/// Returns the version, and whether the client is a bridge.
fn version_of(reader: &mut Reader) -> Result<(Version, bool), Violation> {
    let (name, level) = (reader.binary()?, reader.u8()?);
    let is_bridge = level & 0x80 != 0;
    match (&name[..], level & 0x7f) {
        (b"MQIsdp", 3) => Ok((Version::V31, is_bridge)),
        (b"MQTT", 4) => Ok((Version::V311, is_bridge)),
        (b"MQTT", 5) => Ok((Version::V5, is_bridge)),
        (b"MQTT" | b"MQIsdp", _) => {
            Err(Violation { reason: Reason::UNSUPPORTED_VERSION, why: "the version is not 3.1, 3.1.1 or 5" })
        }
        _ => Err(Violation::protocol_error("the protocol name is not MQTT")),
    }
}

/// What follows the fixed header.
struct Body {
    reader: Reader,
    kind: u8,
    version: Version,
}

impl Body {
    fn connect(&mut self) -> Result<Connect, Violation> {
        let (version, is_bridge) = version_of(&mut self.reader)?;
        self.version = version;
        let flags = self.reader.u8()?;
        let [has_user, has_password, retain, has_will, is_clean, is_reserved] =
            [0x80, 0x40, 0x20, 0x04, 0x02, 0x01].map(|bit| flags & bit != 0);
        let qos = QoS::from_bits(flags >> 3).filter(|_| !is_reserved && (has_will || flags & 0x38 == 0));
        let qos = qos.ok_or(Violation::malformed("the flags of the CONNECT are wrong"))?;
        if has_password && !has_user && self.version != Version::V5 {
            return Err(Violation::malformed("there is a password but no user name"));
        }
        let (keep_alive_s, properties, client_id) = (self.reader.u16()?, self.properties()?, self.reader.text()?);
        if properties.get(Id::AuthenticationData).is_some() && properties.get(Id::AuthenticationMethod).is_none() {
            return Err(Violation::protocol_error("there is authentication data but no method"));
        }
        let mut will = None;
        if has_will {
            self.kind = kind::WILL;
            let (properties, topic, payload) = (self.properties()?, self.reader.text()?, self.reader.binary()?);
            check_topics(&topic, &properties)?;
            will = Some(Will { qos, retain, properties, topic, payload });
        }
        let user = has_user.then(|| self.reader.text()).transpose()?;
        let password = has_password.then(|| self.reader.binary()).transpose()?;
        Ok(Connect { version, is_bridge, is_clean, keep_alive_s, properties, client_id, will, user, password })
    }

    fn connack(&mut self) -> Result<ConnAck, Violation> {
        let (flags, code) = (self.reader.u8()?, self.reader.u8()?);
        let reason =
            if self.version == Version::V5 { Some(Reason(code)) } else { RETURN_CODES.get(usize::from(code)).copied() };
        let reason = reason.filter(|_| flags <= 1).ok_or(Violation::malformed("the CONNACK has an unknown code"))?;
        let is_session_present = flags == 1 && self.version != Version::V31;
        Ok(ConnAck { is_session_present, reason, properties: self.properties()? })
    }

    fn publish(&mut self, flags: u8) -> Result<Publish, Violation> {
        let qos = QoS::from_bits(flags >> 1).ok_or(Violation::malformed("the QoS is 3"))?;
        let (is_duplicate, retain) = (flags & 8 != 0, flags & 1 != 0);
        if is_duplicate && qos == QoS::AtMostOnce {
            return Err(Violation::malformed("DUP is set at QoS 0"));
        }
        let topic = self.reader.text()?;
        let id = if qos == QoS::AtMostOnce { 0 } else { self.id()? };
        let properties = self.properties()?;
        check_topics(&topic, &properties)?;
        Ok(Publish { is_duplicate, qos, retain, topic, id, properties, payload: std::mem::take(&mut self.reader.0) })
    }

    fn ack(&mut self) -> Result<Ack, Violation> {
        let (id, (reason, properties)) = (self.id()?, self.outcome()?);
        Ok(Ack { id, reason, properties })
    }

    /// Reads a reason code and properties, both of which may be left out.
    fn outcome(&mut self) -> Result<(Reason, Properties), Violation> {
        if self.version != Version::V5 || self.reader.is_empty() {
            return Ok(Default::default());
        }
        let reason = self.reason()?;
        let is_defined = match self.kind {
            kind::PUBACK | kind::PUBREC => {
                matches!(reason.0, 0 | 0x10 | 0x80 | 0x83 | 0x87 | 0x90 | 0x91 | 0x97 | 0x99)
            }
            kind::PUBREL | kind::PUBCOMP => matches!(reason.0, 0 | 0x92),
            kind::AUTH => matches!(reason.0, 0 | 0x18 | 0x19),
            _ => matches!(reason.0, 0 | 4 | 0x80..=0x83 | 0x87 | 0x89 | 0x8b..=0x90 | 0x93..=0xa2),
        };
        if !is_defined {
            return Err(Violation::protocol_error("the reason code is not defined for this packet"));
        }
        Ok((reason, if self.reader.is_empty() { Properties::default() } else { self.properties()? }))
    }

    fn reason(&mut self) -> Result<Reason, Violation> {
        let code = self.reader.u8()?;
        Ok(Reason(if self.version == Version::V5 { code } else { code.min(0x80) }))
    }

    fn filter(&mut self) -> Result<(String, SubscribeOptions), Violation> {
        let (filter, byte) = (self.reader.text()?, self.reader.u8()?);
        let options = SubscribeOptions::from_byte(byte).filter(|_| self.version == Version::V5 || byte < 3);
        Ok((filter, options.ok_or(Violation::malformed("the options of a filter are wrong"))?))
    }

    fn list<T>(&mut self, item: impl Fn(&mut Body) -> Result<T, Violation>) -> Result<Vec<T>, Violation> {
        let mut items = Vec::new();
        while !self.reader.is_empty() {
            if items.len() == MAX_FILTERS {
                return Err(Violation { reason: Reason::QUOTA_EXCEEDED, why: "a packet has more than 1024 filters" });
            }
            items.push(item(self)?);
        }
        if items.is_empty() { Err(Violation::protocol_error("the packet has no filter")) } else { Ok(items) }
    }

    fn id(&mut self) -> Result<u16, Violation> {
        Some(self.reader.u16()?).filter(|id| *id != 0).ok_or(Violation::protocol_error("the packet identifier is 0"))
    }

    fn properties(&mut self) -> Result<Properties, Violation> {
        match self.version {
            Version::V5 => Properties::decode(&mut self.reader, self.kind),
            Version::V31 | Version::V311 => Ok(Properties::default()),
        }
    }
}

/// Checks the topic and the response topic of a message.
fn check_topics(name: &str, properties: &Properties) -> Result<(), Violation> {
    if name.is_empty() && properties.get(Id::TopicAlias).is_none() {
        return Err(Violation::protocol_error("the topic name is empty"));
    }
    if topic::has_wildcard(name) {
        return Err(Violation { reason: Reason::INVALID_TOPIC, why: "the topic name contains a wildcard" });
    }
    if properties.text(Id::ResponseTopic).is_some_and(|response| !topic::is_valid_name(response)) {
        return Err(Violation::protocol_error("the response topic is not a topic name"));
    }
    Ok(())
}
