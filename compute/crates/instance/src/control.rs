//! The control protocol of the functions worker: one JSON object per line, on a socket that is file descriptor 0.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::thread;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use function_model::proto::FunctionDetails;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::context::{StateOperation, StateStore};
use crate::error::CallError;

const PROTOCOL: u32 = 1;
/// The worker's limits on state. A longer line would break the protocol.
const MAX_KEY_BYTES: usize = 1024;
const MAX_VALUE_BYTES: usize = 512 << 10;

/// The worker's first message. It has no `Debug`, because it contains secrets.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Start {
    pub protocol: u32,
    pub details: FunctionDetails,
    pub instance_id: i32,
    pub cluster: String,
    /// The cluster version, such as `0.7`, if a worker has started the instance.
    pub cluster_version: Option<String>,
    pub package: PathBuf,
    /// The WebAssembly module that a sink applies to its records.
    pub transform_package: Option<PathBuf>,
    pub secrets: BTreeMap<String, String>,
    pub broker: BrokerAccess,
}

/// How an instance reaches the brokers.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BrokerAccess {
    pub service_url: String,
    pub token_file: Option<String>,
    pub auth_plugin: Option<String>,
    pub auth_parameters: Option<String>,
    pub tls_trust_certs_file: Option<String>,
    pub tls_allow_insecure: bool,
    pub tls_verify_hostname: bool,
}

#[derive(Deserialize)]
struct Reply {
    r#type: String,
    value: Option<String>,
    error: Option<String>,
}

/// The sending side of the socket.
#[derive(Clone)]
pub(crate) struct Control(Arc<Mutex<UnixStream>>);

/// The function's state, which the worker keeps.
pub(crate) struct WorkerState {
    control: Control,
    /// One reply for each request, in order.
    replies: mpsc::Receiver<Reply>,
    next_id: u64,
}

impl Control {
    /// Reads the worker's first message, and starts the thread that ends the process when the worker is gone.
    pub(crate) fn open() -> io::Result<(Control, Start, WorkerState)> {
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        socket.local_addr()?;
        let mut lines = BufReader::new(socket.try_clone()?).lines();
        let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
        // The parser's own message could quote a secret.
        let start = serde_json::from_str::<Start>(&first).ok().filter(|start| start.protocol == PROTOCOL);
        let start = start.ok_or_else(|| io::Error::other("hulse and hulse-io must have the same version"))?;
        let (reply, replies) = mpsc::channel();
        thread::Builder::new().name("control".to_owned()).spawn(move || {
            let all = lines.map_while(Result::ok).filter_map(|line| serde_json::from_str::<Reply>(&line).ok());
            // An error means that the instance is ending.
            all.filter(|one| one.r#type == "state").for_each(|one| _ = reply.send(one));
            std::process::exit(1);
        })?;
        let control = Control(Arc::new(Mutex::new(socket)));
        Ok((control.clone(), start, WorkerState { control, replies, next_id: 0 }))
    }

    pub(crate) fn send(&self, message: &impl Serialize) {
        let mut line = serde_json::to_vec(message).expect("every key is a string");
        line.push(b'\n');
        // If the worker is gone, the reading thread ends the process.
        let _ = self.0.lock().write_all(&line);
    }
}

impl StateStore for WorkerState {
    fn call(&mut self, key: &str, operation: StateOperation<'_>) -> Result<Option<Vec<u8>>, CallError> {
        if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
            return Err(CallError(format!("a key of the state must have 1 to {MAX_KEY_BYTES} bytes")));
        }
        let mut request = match operation {
            StateOperation::Get => json!({"op": "get"}),
            StateOperation::Put(value) if value.len() > MAX_VALUE_BYTES => {
                return Err(CallError(format!(
                    "a value of the state must not be larger than {} KiB",
                    MAX_VALUE_BYTES >> 10
                )));
            }
            StateOperation::Put(value) => json!({"op": "put", "value": STANDARD.encode(value)}),
            StateOperation::Delete => json!({"op": "delete"}),
            StateOperation::Increment(amount) => json!({"op": "increment", "amount": amount}),
        };
        self.next_id += 1;
        (request["type"], request["id"], request["key"]) = ("state".into(), self.next_id.into(), key.into());
        self.control.send(&request);
        let reply = self.replies.recv().map_err(|_| CallError("the worker is gone".into()))?;
        match reply.error {
            Some(error) => Err(error),
            None => reply.value.map(|value| STANDARD.decode(value)).transpose().map_err(|error| error.to_string()),
        }
        .map_err(CallError)
    }
}
