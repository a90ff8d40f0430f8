//! The packet types and their fields.

use bytes::Bytes;

use crate::properties::Properties;

/// A version of the protocol. The value is its protocol level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V31 = 3,
    V311 = 4,
    V5 = 5,
}

/// A quality of service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum QoS {
    #[default]
    AtMostOnce = 0,
    AtLeastOnce = 1,
    ExactlyOnce = 2,
}

/// A reason code of MQTT 5. For earlier versions, the encoder chooses the closest return code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reason(pub u8);

/// Why a peer's packet ends its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Violation {
    pub reason: Reason,
    pub why: &'static str,
}

/// A control packet. Before MQTT 5, packets have no properties, and acknowledgements have no reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet {
    Connect(Box<Connect>),
    ConnAck(ConnAck),
    Publish(Publish),
    PubAck(Ack),
    PubRec(Ack),
    PubRel(Ack),
    PubComp(Ack),
    Subscribe { id: u16, properties: Properties, filters: Vec<(String, SubscribeOptions)> },
    SubAck { id: u16, properties: Properties, reasons: Vec<Reason> },
    Unsubscribe { id: u16, properties: Properties, filters: Vec<String> },
    UnsubAck { id: u16, properties: Properties, reasons: Vec<Reason> },
    PingReq,
    PingResp,
    Disconnect { reason: Reason, properties: Properties },
    Auth { reason: Reason, properties: Properties },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect {
    pub version: Version,
    /// The top bit of the protocol level, which a bridge sets. It is an extension of mosquitto.
    pub is_bridge: bool,
    /// Clean Start, which is Clean Session before MQTT 5.
    pub is_clean: bool,
    /// 0 disables the keep-alive.
    pub keep_alive_s: u16,
    pub properties: Properties,
    pub client_id: String,
    pub will: Option<Will>,
    pub user: Option<String>,
    pub password: Option<Bytes>,
}

/// The message that the server publishes if the connection ends without a normal DISCONNECT.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Will {
    pub qos: QoS,
    pub retain: bool,
    pub properties: Properties,
    pub topic: String,
    pub payload: Bytes,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnAck {
    pub is_session_present: bool,
    pub reason: Reason,
    pub properties: Properties,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publish {
    pub is_duplicate: bool,
    pub qos: QoS,
    pub retain: bool,
    /// Empty if a topic alias stands for it.
    pub topic: String,
    /// 0 exactly at QoS 0.
    pub id: u16,
    pub properties: Properties,
    pub payload: Bytes,
}

/// A step in the acknowledgement of a PUBLISH.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ack {
    pub id: u16,
    pub reason: Reason,
    pub properties: Properties,
}

/// The options of one filter. Before MQTT 5 there is only the QoS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SubscribeOptions {
    pub qos: QoS,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub retain_handling: RetainHandling,
}

/// When a subscription gets the retained messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RetainHandling {
    #[default]
    Always = 0,
    IfNew = 1,
    Never = 2,
}

impl QoS {
    /// Reads the two lowest bits.
    pub fn from_bits(bits: u8) -> Option<QoS> {
        [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce].get(usize::from(bits & 3)).copied()
    }
}

impl Reason {
    pub const SUCCESS: Reason = Reason(0x00);
    pub const DISCONNECT_WITH_WILL: Reason = Reason(0x04);
    pub const NO_SUBSCRIPTION_EXISTED: Reason = Reason(0x11);
    pub const REAUTHENTICATE: Reason = Reason(0x19);
    pub const UNSPECIFIED: Reason = Reason(0x80);
    pub const MALFORMED_PACKET: Reason = Reason(0x81);
    pub const PROTOCOL_ERROR: Reason = Reason(0x82);
    pub const IMPLEMENTATION_SPECIFIC: Reason = Reason(0x83);
    pub const UNSUPPORTED_VERSION: Reason = Reason(0x84);
    pub const INVALID_CLIENT_ID: Reason = Reason(0x85);
    pub const BAD_CREDENTIALS: Reason = Reason(0x86);
    pub const NOT_AUTHORIZED: Reason = Reason(0x87);
    pub const SERVER_UNAVAILABLE: Reason = Reason(0x88);
    pub const SERVER_BUSY: Reason = Reason(0x89);
    pub const SHUTTING_DOWN: Reason = Reason(0x8b);
    pub const BAD_AUTHENTICATION_METHOD: Reason = Reason(0x8c);
    pub const KEEP_ALIVE_TIMEOUT: Reason = Reason(0x8d);
    pub const SESSION_TAKEN_OVER: Reason = Reason(0x8e);
    pub const INVALID_FILTER: Reason = Reason(0x8f);
    pub const INVALID_TOPIC: Reason = Reason(0x90);
    pub const PACKET_ID_NOT_FOUND: Reason = Reason(0x92);
    pub const RECEIVE_MAXIMUM_EXCEEDED: Reason = Reason(0x93);
    pub const INVALID_TOPIC_ALIAS: Reason = Reason(0x94);
    pub const PACKET_TOO_LARGE: Reason = Reason(0x95);
    pub const QUOTA_EXCEEDED: Reason = Reason(0x97);
    pub const ADMINISTRATIVE_ACTION: Reason = Reason(0x98);
    pub const INVALID_PAYLOAD_FORMAT: Reason = Reason(0x99);
    pub const MAXIMUM_CONNECT_TIME: Reason = Reason(0xa0);
    pub const WILDCARDS_NOT_SUPPORTED: Reason = Reason(0xa2);

    /// The code of a SUBACK that grants a QoS.
    pub fn granted(qos: QoS) -> Reason {
        Reason(qos as u8)
    }

    pub fn is_failure(self) -> bool {
        self.0 >= 0x80
    }
}

impl Violation {
    pub const fn malformed(why: &'static str) -> Violation {
        Violation { reason: Reason::MALFORMED_PACKET, why }
    }

    pub const fn protocol_error(why: &'static str) -> Violation {
        Violation { reason: Reason::PROTOCOL_ERROR, why }
    }
}

impl Ack {
    pub fn new(id: u16, reason: Reason) -> Ack {
        Ack { id, reason, properties: Properties::default() }
    }
}

impl SubscribeOptions {
    /// Reads the byte that follows a filter in MQTT 5.
    pub fn from_byte(byte: u8) -> Option<SubscribeOptions> {
        let handlings = [RetainHandling::Always, RetainHandling::IfNew, RetainHandling::Never];
        Some(SubscribeOptions {
            qos: QoS::from_bits(byte)?,
            no_local: byte & 4 != 0,
            retain_as_published: byte & 8 != 0,
            retain_handling: *handlings.get(usize::from(byte >> 4))?,
        })
    }

    pub fn to_byte(self) -> u8 {
        self.qos as u8
            | u8::from(self.no_local) << 2
            | u8::from(self.retain_as_published) << 3
            | (self.retain_handling as u8) << 4
    }
}

/// The packet types, which are the upper four bits of the first byte.
pub(crate) mod kind {
    /// Not a packet: the properties of a will.
    pub(crate) const WILL: u8 = 0;
    pub(crate) const CONNECT: u8 = 1;
    pub(crate) const CONNACK: u8 = 2;
    pub(crate) const PUBLISH: u8 = 3;
    pub(crate) const PUBACK: u8 = 4;
    pub(crate) const PUBREC: u8 = 5;
    pub(crate) const PUBREL: u8 = 6;
    pub(crate) const PUBCOMP: u8 = 7;
    pub(crate) const SUBSCRIBE: u8 = 8;
    pub(crate) const SUBACK: u8 = 9;
    pub(crate) const UNSUBSCRIBE: u8 = 10;
    pub(crate) const UNSUBACK: u8 = 11;
    pub(crate) const PINGREQ: u8 = 12;
    pub(crate) const PINGRESP: u8 = 13;
    pub(crate) const DISCONNECT: u8 = 14;
    pub(crate) const AUTH: u8 = 15;

    /// The lower four bits of the first byte of any packet but PUBLISH.
    pub(crate) fn flags(kind: u8) -> u8 {
        if matches!(kind, PUBREL | SUBSCRIBE | UNSUBSCRIBE) { 2 } else { 0 }
    }
}

/// The reasons for the return codes 0 to 5 of a CONNACK before MQTT 5.
pub(crate) const RETURN_CODES: [Reason; 6] = [
    Reason::SUCCESS,
    Reason::UNSUPPORTED_VERSION,
    Reason::INVALID_CLIENT_ID,
    Reason::SERVER_UNAVAILABLE,
    Reason::BAD_CREDENTIALS,
    Reason::NOT_AUTHORIZED,
];
