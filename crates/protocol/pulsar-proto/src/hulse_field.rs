//! The fields that Hulse adds to the metadata of a message. Pulsar's brokers and all clients skip them.

/// A field of `MessageMetadata` or `SingleMessageMetadata`. The value is its number, so the compiler refuses a number
/// that is used twice. The numbers are a stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HulseField {
    /// A Kafka timestamp that is not positive.
    KafkaTimestamp = 1000,
    /// The position of a geo-replicated message in its source cluster.
    SourcePosition = 1001,
    /// AMQP's properties with their types.
    Amqp = 1002,
    /// MQTT's QoS, flags and publisher.
    Mqtt = 1003,
    /// The first bytes of a Kafka record's value, in each of its chunks. They may name its schema.
    ValueHead = 1004,
    /// 1 if a Kafka producer has sent the batch as Snappy without the framing of snappy-java.
    RawSnappy = 1005,
    /// The version of the format of an entry that holds a compressed Kafka batch as it was produced.
    AsProduced = 1006,
}

impl HulseField {
    /// Returns what a field number means in a stored message. `is_copy` is whether that has `replicated_from`.
    ///
    /// Version 0.3.0 stored MQTT's data under 1001 too. It removed that field from every copy, and only copies have a
    /// source position, so the two can be told apart.
    #[inline]
    pub fn of(number: u32, is_copy: bool) -> Option<HulseField> {
        let all = [
            Self::KafkaTimestamp,
            Self::SourcePosition,
            Self::Amqp,
            Self::Mqtt,
            Self::ValueHead,
            Self::RawSnappy,
            Self::AsProduced,
        ];
        match all.into_iter().find(|field| *field as u32 == number)? {
            Self::SourcePosition if !is_copy => Some(Self::Mqtt),
            field => Some(field),
        }
    }
}
