//! Encodes and decodes a single protocol command (`BaseCommand`).

use bytes::BytesMut;
use prost::Message as _;

use crate::proto::{base_command::Type, *};
use crate::required;
use crate::wire::{self, Reader, WireError};

/// The command of a frame, with one variant per command type. It is generated; a variant's field number equals its type
/// number.
pub use crate::proto::base_command::Command;

/// An error from decoding a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("unknown command {type_number}")]
    Unknown { type_number: u64 },
    #[error("command without a type")]
    NoType,
    #[error("command {command:?} without its sub-message")]
    NoSubMessage { command: Type },
    /// An enum has a value of a later version, and the command cannot do without it.
    #[error("unknown value {value} of {message}.{field}")]
    UnknownValue { message: &'static str, field: &'static str, value: i32, request_id: Option<u64> },
    #[error("{message} without the required field {field}")]
    NoField { message: &'static str, field: u32 },
    #[error("{message} is nested too deeply")]
    TooDeep { message: &'static str },
    #[error("cannot parse command {command:?}: {reason}")]
    Malformed { command: Type, reason: String },
    #[error("cannot parse a command: {0}")]
    Wire(#[from] WireError),
}

/// Decodes a `BaseCommand`. The result owns copies of its data, so a small string does not pin the read buffer.
///
/// Unknown fields are skipped, as are sub-messages that do not match the `type` field.
pub fn decode_command(bytes: &[u8]) -> Result<Command, DecodeError> {
    let (command, body) = split_command(bytes)?;
    match command {
        Type::Send => wire::decode_send(body).map(Command::Send),
        Type::Ack => wire::decode_ack(body).map(Command::Ack),
        Type::Flow => wire::decode_flow(body).map(Command::Flow),
        other => {
            required::check_command(other, body)?;
            decode_body(other, body)
        }
    }
}

/// Appends a command without a payload as a complete frame: total size, command size, `BaseCommand`.
pub fn encode_command(command: impl Into<Command>, out: &mut BytesMut) {
    let command = command.into();
    let base = BaseCommand { r#type: command.command_type() as i32, command: Some(command) };
    let len = base.encoded_len();
    out.reserve(8 + len);
    let size = u32::try_from(len).expect("a command we build is far below 4 GiB");
    out.extend_from_slice(&(size + 4).to_be_bytes());
    out.extend_from_slice(&size.to_be_bytes());
    base.encode_raw(out);
}

/// Returns the command type and the bytes of the sub-message with that field number (the last one, if it is repeated).
fn split_command(bytes: &[u8]) -> Result<(Type, &[u8]), DecodeError> {
    // The frequent commands are short, and have the type and its sub-message and nothing else.
    if let &[0x08, number @ 2..16, key, len @ ..0x80, ref body @ ..] = bytes
        && key == number << 3 | 2
        && usize::from(len) == body.len()
        && let Ok(command) = Type::try_from(i32::from(number))
    {
        return Ok((command, body));
    }
    // All known peers write `type` first, but protobuf allows any field order, so a first pass searches for it.
    let mut type_number = None;
    let mut reader = Reader::new(bytes);
    while let Some(field) = reader.next_field()? {
        if field.number == TYPE_FIELD {
            type_number = Some(field.varint()?);
        }
    }
    let type_number = type_number.ok_or(DecodeError::NoType)?;
    let command = i32::try_from(type_number)
        .ok()
        .and_then(|number| Type::try_from(number).ok())
        .ok_or(DecodeError::Unknown { type_number })?;
    let mut body = None;
    let mut reader = Reader::new(bytes);
    while let Some(field) = reader.next_field()? {
        if u64::from(field.number) == type_number && field.number != TYPE_FIELD {
            body = Some(field.bytes()?);
        }
    }
    body.map(|body| (command, body)).ok_or(DecodeError::NoSubMessage { command })
}

const TYPE_FIELD: u32 = 1;

/// Generates the code that maps between `Command` variants, type numbers and message types.
macro_rules! commands {
    ($($variant:ident($message:ident) , $type:ident;)*) => {
        impl Command {
            /// Returns the command's type, as written in the `type` field of `BaseCommand`.
            pub fn command_type(&self) -> Type {
                match self { $(Command::$variant(_) => Type::$type,)* }
            }
        }

        fn decode_body(command: Type, body: &[u8]) -> Result<Command, DecodeError> {
            match command {
                $(Type::$type => $message::decode(body).map(Command::from),)*
            }
            .map_err(|error| DecodeError::Malformed { command, reason: error.to_string() })
        }

        $(impl From<$message> for Command {
            fn from(message: $message) -> Self {
                Command::$variant(message.into())
            }
        })*
    };
}

commands! {
    Connect(CommandConnect), Connect;
    Connected(CommandConnected), Connected;
    Subscribe(CommandSubscribe), Subscribe;
    Producer(CommandProducer), Producer;
    Send(CommandSend), Send;
    SendReceipt(CommandSendReceipt), SendReceipt;
    SendError(CommandSendError), SendError;
    Message(CommandMessage), Message;
    Ack(CommandAck), Ack;
    Flow(CommandFlow), Flow;
    Unsubscribe(CommandUnsubscribe), Unsubscribe;
    Success(CommandSuccess), Success;
    Error(CommandError), Error;
    CloseProducer(CommandCloseProducer), CloseProducer;
    CloseConsumer(CommandCloseConsumer), CloseConsumer;
    ProducerSuccess(CommandProducerSuccess), ProducerSuccess;
    Ping(CommandPing), Ping;
    Pong(CommandPong), Pong;
    RedeliverUnacknowledgedMessages(CommandRedeliverUnacknowledgedMessages), RedeliverUnacknowledgedMessages;
    PartitionMetadata(CommandPartitionedTopicMetadata), PartitionedMetadata;
    PartitionMetadataResponse(CommandPartitionedTopicMetadataResponse), PartitionedMetadataResponse;
    LookupTopic(CommandLookupTopic), Lookup;
    LookupTopicResponse(CommandLookupTopicResponse), LookupResponse;
    ConsumerStats(CommandConsumerStats), ConsumerStats;
    ConsumerStatsResponse(CommandConsumerStatsResponse), ConsumerStatsResponse;
    ReachedEndOfTopic(CommandReachedEndOfTopic), ReachedEndOfTopic;
    Seek(CommandSeek), Seek;
    GetLastMessageId(CommandGetLastMessageId), GetLastMessageId;
    GetLastMessageIdResponse(CommandGetLastMessageIdResponse), GetLastMessageIdResponse;
    ActiveConsumerChange(CommandActiveConsumerChange), ActiveConsumerChange;
    GetTopicsOfNamespace(CommandGetTopicsOfNamespace), GetTopicsOfNamespace;
    GetTopicsOfNamespaceResponse(CommandGetTopicsOfNamespaceResponse), GetTopicsOfNamespaceResponse;
    GetSchema(CommandGetSchema), GetSchema;
    GetSchemaResponse(CommandGetSchemaResponse), GetSchemaResponse;
    AuthChallenge(CommandAuthChallenge), AuthChallenge;
    AuthResponse(CommandAuthResponse), AuthResponse;
    AckResponse(CommandAckResponse), AckResponse;
    GetOrCreateSchema(CommandGetOrCreateSchema), GetOrCreateSchema;
    GetOrCreateSchemaResponse(CommandGetOrCreateSchemaResponse), GetOrCreateSchemaResponse;
    NewTxn(CommandNewTxn), NewTxn;
    NewTxnResponse(CommandNewTxnResponse), NewTxnResponse;
    AddPartitionToTxn(CommandAddPartitionToTxn), AddPartitionToTxn;
    AddPartitionToTxnResponse(CommandAddPartitionToTxnResponse), AddPartitionToTxnResponse;
    AddSubscriptionToTxn(CommandAddSubscriptionToTxn), AddSubscriptionToTxn;
    AddSubscriptionToTxnResponse(CommandAddSubscriptionToTxnResponse), AddSubscriptionToTxnResponse;
    EndTxn(CommandEndTxn), EndTxn;
    EndTxnResponse(CommandEndTxnResponse), EndTxnResponse;
    EndTxnOnPartition(CommandEndTxnOnPartition), EndTxnOnPartition;
    EndTxnOnPartitionResponse(CommandEndTxnOnPartitionResponse), EndTxnOnPartitionResponse;
    EndTxnOnSubscription(CommandEndTxnOnSubscription), EndTxnOnSubscription;
    EndTxnOnSubscriptionResponse(CommandEndTxnOnSubscriptionResponse), EndTxnOnSubscriptionResponse;
    TcClientConnectRequest(CommandTcClientConnectRequest), TcClientConnectRequest;
    TcClientConnectResponse(CommandTcClientConnectResponse), TcClientConnectResponse;
    WatchTopicList(CommandWatchTopicList), WatchTopicList;
    WatchTopicListSuccess(CommandWatchTopicListSuccess), WatchTopicListSuccess;
    WatchTopicUpdate(CommandWatchTopicUpdate), WatchTopicUpdate;
    WatchTopicListClose(CommandWatchTopicListClose), WatchTopicListClose;
    TopicMigrated(CommandTopicMigrated), TopicMigrated;
    ScalableTopicLookup(CommandScalableTopicLookup), ScalableTopicLookup;
    ScalableTopicUpdate(CommandScalableTopicUpdate), ScalableTopicUpdate;
    ScalableTopicClose(CommandScalableTopicClose), ScalableTopicClose;
    ScalableTopicSubscribe(CommandScalableTopicSubscribe), ScalableTopicSubscribe;
    ScalableTopicSubscribeResponse(CommandScalableTopicSubscribeResponse), ScalableTopicSubscribeResponse;
    ScalableTopicAssignmentUpdate(CommandScalableTopicAssignmentUpdate), ScalableTopicAssignmentUpdate;
    WatchScalableTopics(CommandWatchScalableTopics), WatchScalableTopics;
    WatchScalableTopicsUpdate(CommandWatchScalableTopicsUpdate), WatchScalableTopicsUpdate;
    WatchScalableTopicsClose(CommandWatchScalableTopicsClose), WatchScalableTopicsClose;
    WatchTcAssignments(CommandWatchTcAssignments), WatchTcAssignments;
    WatchTcAssignmentsUpdate(CommandWatchTcAssignmentsUpdate), WatchTcAssignmentsUpdate;
    WatchTcAssignmentsClose(CommandWatchTcAssignmentsClose), WatchTcAssignmentsClose;
    ScalableTopicUnsubscribe(CommandScalableTopicUnsubscribe), ScalableTopicUnsubscribe;
}
