//! What a client asks and a bookie answers, whatever the version.

use bytes::Bytes;

use super::Status;
use crate::{EntryId, LedgerId, MasterKey};

/// The plugin name in the answer to AUTH of a bookie that asks for no authentication.
pub const AUTH_DISABLED_PLUGIN: &str = "AuthDisabledPlugin";

/// The priority that clients of the original give to urgent requests, and what the flag of version 2 is read as.
pub const HIGH_PRIORITY: u32 = 100;

/// The version a request came in, and what ties the answer to it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Envelope {
    /// `version` 0, 1 and 2 have the same answers; 2 is what clients speak. Answers are told apart by what they are about.
    V2 { version: u8 },
    /// `version` is 3 unless the client is strange. `txn` is drawn by the client and comes back.
    V3 { version: i32, txn: u64 },
}

impl Envelope {
    /// Of a client that speaks version 2.
    pub const V2: Envelope = Envelope::V2 { version: 2 };

    /// Of a client that speaks version 3.
    pub fn v3(txn: u64) -> Envelope {
        Envelope::V3 { version: 3, txn }
    }

    /// Does the version exist? If not, the answer to anything is [`Status::BadVersion`].
    pub fn is_supported(self) -> bool {
        match self {
            Envelope::V2 { version } => version <= 2,
            Envelope::V3 { version, .. } => version == 3,
        }
    }
}

/// A request and how it came.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestFrame {
    pub envelope: Envelope,
    /// More than 0: ahead of others. Version 2 has one bit for it, see [`HIGH_PRIORITY`].
    pub priority: u32,
    pub request: Request,
}

impl RequestFrame {
    /// Should it overtake ordinary requests? Fencing always does: a recovery waits for it.
    pub fn is_urgent(&self) -> bool {
        let fences = match &self.request {
            Request::Read(read) => matches!(read.how, ReadAs::Fence(_)),
            Request::BatchRead(read) => read.fence.is_some(),
            _ => false,
        };
        fences || self.priority > 0
    }
}

/// What a client asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    Add(AddRequest),
    Read(ReadRequest),
    /// Version 2 only.
    BatchRead(BatchReadRequest),
    Auth(AuthMessage),
    /// This and the following: version 3 only.
    StartTls,
    WriteLac(WriteLacRequest),
    ReadLac {
        ledger: LedgerId,
    },
    ForceLedger {
        ledger: LedgerId,
    },
    BookieInfo(InfoRequest),
    ListEntries {
        ledger: LedgerId,
    },
    /// A number without a meaning, or an operation without its message; answered with [`Response::Refused`].
    Unknown {
        operation: i32,
    },
}

/// Make an entry durable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddRequest {
    /// In version 2 the ids are those in the body; in version 3 the two may contradict each other.
    pub ledger: LedgerId,
    pub entry: EntryId,
    pub key: MasterKey,
    /// Written by a ledger's recovery or re-replication, therefore accepted although the ledger is fenced.
    pub recovery: bool,
    /// The client does not wait for durability now, but will ask with FORCE_LEDGER. Version 3 only.
    pub deferred_sync: bool,
    /// The whole entry, at least its ids; not verified.
    pub body: Bytes,
}

/// Read one entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadRequest {
    pub ledger: LedgerId,
    /// [`EntryId::NONE`] (-1): the entry with the highest id that the bookie holds.
    pub entry: EntryId,
    pub how: ReadAs,
}

/// What else a read is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadAs {
    Plain,
    /// Refuse ordinary adds to the ledger from now on.
    Fence(Fence),
    /// Answer when the LAC has moved. Version 3 only.
    LongPoll(LongPoll),
}

/// The wish to fence a ledger.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fence {
    /// `None`: the client sent none, and may not fence.
    pub key: Option<MasterKey>,
}

/// How long to wait for the LAC, and what to send with it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LongPoll {
    pub previous_lac: EntryId,
    /// `None`: do not wait.
    pub timeout_ms: Option<i64>,
    /// The entry after `previous_lac` is wanted as soon as it is confirmed; the read's own entry must be -1.
    pub piggyback: bool,
}

/// Read consecutive entries of one ledger.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchReadRequest {
    pub ledger: LedgerId,
    pub first: EntryId,
    /// Drawn by the client, comes back.
    pub request_id: i64,
    /// 0 and below: no limit.
    pub max_count: i32,
    /// Of the whole response frame without its length word.
    pub max_bytes: i64,
    pub fence: Option<Fence>,
}

/// Store an explicit LAC.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteLacRequest {
    pub ledger: LedgerId,
    pub lac: EntryId,
    pub key: MasterKey,
    /// See [`super::LacBlob`]; stored as it is.
    pub body: Bytes,
}

/// One message of an authentication plugin, in either direction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuthMessage {
    pub plugin: String,
    /// The plugin's business.
    pub payload: Bytes,
}

/// What a client wants to know about a bookie.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InfoRequest {
    pub total_disk: bool,
    pub free_disk: bool,
}

/// What a bookie says about itself; what was not asked for is `None`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BookieInfo {
    pub total_disk_bytes: Option<i64>,
    pub free_disk_bytes: Option<i64>,
}

/// A response and how it came.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResponseFrame {
    pub envelope: Envelope,
    pub response: Response,
}

/// What a bookie answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    Add {
        status: Status,
        ledger: LedgerId,
        entry: EntryId,
    },
    Read {
        status: Status,
        ledger: LedgerId,
        /// As asked for (-1 for the last one), but for a long poll that brings an entry.
        entry: EntryId,
        /// The whole entry.
        body: Option<Bytes>,
        /// The highest LAC that the bookie knows. Version 3 only.
        max_lac: Option<EntryId>,
        /// When it changed, in milliseconds since 1970, if a change ended a long poll. Version 3 only.
        lac_updated_ms: Option<i64>,
    },
    BatchRead {
        status: Status,
        ledger: LedgerId,
        first: EntryId,
        request_id: i64,
        entries: Vec<Bytes>,
    },
    /// Version 2 carries no status.
    Auth {
        status: Status,
        message: AuthMessage,
    },
    StartTls {
        status: Status,
    },
    WriteLac {
        status: Status,
        ledger: LedgerId,
    },
    ReadLac {
        status: Status,
        ledger: LedgerId,
        /// The explicit LAC as its writer sent it.
        explicit: Option<Bytes>,
        /// The entry with the highest id.
        last_entry: Option<Bytes>,
    },
    ForceLedger {
        status: Status,
        ledger: LedgerId,
    },
    BookieInfo {
        status: Status,
        info: BookieInfo,
    },
    ListEntries {
        status: Status,
        ledger: LedgerId,
        /// See [`super::Availability`].
        entries: Option<Bytes>,
    },
    /// A status without anything else, as to a request that was not understood. Version 3 only.
    Refused {
        operation: Operation,
        status: Status,
    },
}

/// The number of an operation in version 3.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Operation(pub i32);

impl Operation {
    pub const READ_ENTRY: Operation = Operation(1);
    pub const ADD_ENTRY: Operation = Operation(2);
    pub const AUTH: Operation = Operation(5);
    pub const WRITE_LAC: Operation = Operation(6);
    pub const READ_LAC: Operation = Operation(7);
    pub const GET_BOOKIE_INFO: Operation = Operation(8);
    pub const START_TLS: Operation = Operation(9);
    pub const FORCE_LEDGER: Operation = Operation(10);
    pub const GET_LIST_OF_ENTRIES: Operation = Operation(11);
}

impl Response {
    /// What became of the request.
    pub fn status(&self) -> Status {
        match self {
            Response::Add { status, .. }
            | Response::Read { status, .. }
            | Response::BatchRead { status, .. }
            | Response::Auth { status, .. }
            | Response::StartTls { status }
            | Response::WriteLac { status, .. }
            | Response::ReadLac { status, .. }
            | Response::ForceLedger { status, .. }
            | Response::BookieInfo { status, .. }
            | Response::ListEntries { status, .. }
            | Response::Refused { status, .. } => *status,
        }
    }
}

impl Request {
    /// The answer that says nothing but `status`, in the form that a client of this request waits for.
    pub fn refusal(&self, status: Status) -> Response {
        match self {
            Request::Add(AddRequest { ledger, entry, .. }) => Response::Add { status, ledger: *ledger, entry: *entry },
            Request::Read(ReadRequest { ledger, entry, .. }) => Response::Read {
                status,
                ledger: *ledger,
                entry: *entry,
                body: None,
                max_lac: None,
                lac_updated_ms: None,
            },
            Request::BatchRead(BatchReadRequest { ledger, first, request_id, .. }) => Response::BatchRead {
                status,
                ledger: *ledger,
                first: *first,
                request_id: *request_id,
                entries: Vec::new(),
            },
            Request::Auth(AuthMessage { plugin, .. }) => {
                Response::Auth { status, message: AuthMessage { plugin: plugin.clone(), payload: Bytes::new() } }
            }
            Request::StartTls => Response::Refused { operation: Operation::START_TLS, status },
            Request::WriteLac(WriteLacRequest { ledger, .. }) => Response::WriteLac { status, ledger: *ledger },
            Request::ReadLac { ledger } => {
                Response::ReadLac { status, ledger: *ledger, explicit: None, last_entry: None }
            }
            Request::ForceLedger { ledger } => Response::ForceLedger { status, ledger: *ledger },
            Request::BookieInfo(_) => Response::BookieInfo { status, info: BookieInfo::default() },
            Request::ListEntries { ledger } => Response::ListEntries { status, ledger: *ledger, entries: None },
            Request::Unknown { operation } => Response::Refused { operation: Operation(*operation), status },
        }
    }
}
