//! Packets to bytes. The sender must keep strings and binary data within 65535 bytes, and a packet within
//! [`MAX_PACKET_BYTES`](crate::MAX_PACKET_BYTES).

use bytes::{BufMut as _, BytesMut};

use crate::packet::{Ack, ConnAck, Connect, Packet, Publish, QoS, RETURN_CODES, Reason, Version, kind};
use crate::properties::Properties;
use crate::wire::{put_binary, put_fixed_header, varint_len};

impl Packet {
    /// Appends the packet, without the parts that `version` does not have.
    pub fn encode(&self, version: Version, out: &mut BytesMut) {
        let is_v5 = version == Version::V5;
        let start = |id: u16, properties: &Properties, body: &mut BytesMut| {
            body.put_u16(id);
            put_properties(properties, version, body);
        };
        match self {
            Packet::Connect(connect) => framed(kind::CONNECT, out, |body| put_connect(connect, body)),
            Packet::ConnAck(connack) => framed(kind::CONNACK, out, |body| put_connack(connack, version, body)),
            Packet::Publish(publish) => {
                publish.encode_head(version, out);
                out.put_slice(&publish.payload);
            }
            Packet::PubAck(ack) => put_ack(kind::PUBACK, ack, version, out),
            Packet::PubRec(ack) => put_ack(kind::PUBREC, ack, version, out),
            Packet::PubRel(ack) => put_ack(kind::PUBREL, ack, version, out),
            Packet::PubComp(ack) => put_ack(kind::PUBCOMP, ack, version, out),
            Packet::Subscribe { id, properties, filters } => framed(kind::SUBSCRIBE, out, |body| {
                start(*id, properties, body);
                for (filter, options) in filters {
                    put_binary(filter.as_bytes(), body);
                    body.put_u8(if is_v5 { options.to_byte() } else { options.qos as u8 });
                }
            }),
            Packet::SubAck { id, properties, reasons } => framed(kind::SUBACK, out, |body| {
                start(*id, properties, body);
                body.extend(reasons.iter().map(|reason| if is_v5 { reason.0 } else { reason.0.min(0x80) }));
            }),
            Packet::Unsubscribe { id, properties, filters } => framed(kind::UNSUBSCRIBE, out, |body| {
                start(*id, properties, body);
                filters.iter().for_each(|filter| put_binary(filter.as_bytes(), body));
            }),
            Packet::UnsubAck { id, properties, reasons } => framed(kind::UNSUBACK, out, |body| {
                start(*id, properties, body);
                body.extend(reasons.iter().filter(|_| is_v5).map(|reason| reason.0));
            }),
            Packet::PingReq => put_fixed_header(kind::PINGREQ << 4, 0, out),
            Packet::PingResp => put_fixed_header(kind::PINGRESP << 4, 0, out),
            Packet::Disconnect { reason, properties } => {
                framed(kind::DISCONNECT, out, |body| put_outcome(*reason, properties, version, body));
            }
            Packet::Auth { reason, properties } => {
                framed(kind::AUTH, out, |body| put_outcome(*reason, properties, version, body));
            }
        }
    }
}

impl Publish {
    /// The size of the whole packet.
    pub fn encoded_len(&self, version: Version) -> usize {
        let len = self.body_len(version);
        1 + varint_len(len) + len
    }

    /// Appends all but the payload, which the caller can then send without copying it.
    pub fn encode_head(&self, version: Version, out: &mut BytesMut) {
        let flags = u8::from(self.is_duplicate) << 3 | (self.qos as u8) << 1 | u8::from(self.retain);
        put_fixed_header(kind::PUBLISH << 4 | flags, self.body_len(version), out);
        put_binary(self.topic.as_bytes(), out);
        if self.qos != QoS::AtMostOnce {
            out.put_u16(self.id);
        }
        put_properties(&self.properties, version, out);
    }

    fn body_len(&self, version: Version) -> usize {
        let id = if self.qos == QoS::AtMostOnce { 0 } else { 2 };
        let properties = if version == Version::V5 { self.properties.encoded_len() } else { 0 };
        2 + self.topic.len() + id + properties + self.payload.len()
    }
}

fn framed(kind: u8, out: &mut BytesMut, put_body: impl FnOnce(&mut BytesMut)) {
    let mut body = BytesMut::new();
    put_body(&mut body);
    put_fixed_header(kind << 4 | kind::flags(kind), body.len(), out);
    out.put_slice(&body);
}

fn put_connect(connect: &Connect, body: &mut BytesMut) {
    let Connect { version, is_bridge, is_clean, keep_alive_s, properties, client_id, will, user, password } = connect;
    put_binary(if *version == Version::V31 { b"MQIsdp" } else { b"MQTT" }, body);
    body.put_u8(*version as u8 | u8::from(*is_bridge) << 7);
    let will_flags = will.as_ref().map_or(0, |will| u8::from(will.retain) << 5 | (will.qos as u8) << 3 | 4);
    let credentials = u8::from(user.is_some()) << 7 | u8::from(password.is_some()) << 6;
    body.put_u8(credentials | will_flags | u8::from(*is_clean) << 1);
    body.put_u16(*keep_alive_s);
    put_properties(properties, *version, body);
    put_binary(client_id.as_bytes(), body);
    if let Some(will) = will {
        put_properties(&will.properties, *version, body);
        put_binary(will.topic.as_bytes(), body);
        put_binary(&will.payload, body);
    }
    [user.as_deref().map(str::as_bytes), password.as_deref()].into_iter().flatten().for_each(|of| put_binary(of, body));
}

fn put_connack(connack: &ConnAck, version: Version, body: &mut BytesMut) {
    const UNAVAILABLE: usize = 3;
    body.put_u8(u8::from(connack.is_session_present && version != Version::V31));
    let return_code = RETURN_CODES.iter().position(|known| *known == connack.reason).unwrap_or(UNAVAILABLE);
    body.put_u8(if version == Version::V5 { connack.reason.0 } else { return_code as u8 });
    put_properties(&connack.properties, version, body);
}

fn put_ack(kind: u8, ack: &Ack, version: Version, out: &mut BytesMut) {
    if ack.reason == Reason::SUCCESS && ack.properties.0.is_empty() {
        let [high, low] = ack.id.to_be_bytes();
        return out.put_slice(&[kind << 4 | kind::flags(kind), 2, high, low]);
    }
    framed(kind, out, |body| {
        body.put_u16(ack.id);
        put_outcome(ack.reason, &ack.properties, version, body);
    });
}

fn put_outcome(reason: Reason, properties: &Properties, version: Version, body: &mut BytesMut) {
    if version == Version::V5 && (reason != Reason::SUCCESS || !properties.0.is_empty()) {
        body.put_u8(reason.0);
        properties.encode(body);
    }
}

fn put_properties(properties: &Properties, version: Version, out: &mut BytesMut) {
    if version == Version::V5 {
        properties.encode(out);
    }
}
