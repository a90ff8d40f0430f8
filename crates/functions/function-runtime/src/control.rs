//! The protocol between the worker and its runners: the Python runner, the Java launcher and `hulse-io`.
//!
//! A runner's file descriptor 0 is a Unix socket to the worker. Each line is a JSON object with a `type`. Unknown
//! fields and types are ignored. The log is not part of the protocol: it is the runner's standard output and error.
//!
//! | Sender | `type` | Fields |
//! |---|---|---|
//! | worker | `start` | the configuration, with credentials and secrets; see [`start_message`] |
//! | runner | `ready` | none; it has subscribed |
//! | runner | `failed` | `error`; it is about to exit |
//! | runner | `stats` | see [`Stats`]; sent a few times a second while they change |
//! | runner | `state` | `id`, `key`, `op` (`get`, `put` with `value`, `delete`, `increment` with `amount`) |
//! | worker | `state` | `id`, and `value` or `error`; in the order of the requests |
//! | runner | `sizeLimit` | `topic` |
//! | worker | `sizeLimit` | `bytes`, which is 0 for no limit, and null if it cannot be read |
//!
//! Values are in Base64. A runner exits when the socket closes, and finishes its work and exits on SIGTERM.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use parking_lot::Mutex;
use runtime::random;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::memo::Memo;
use crate::runtimes::{Layout, secrets};
use crate::status::{History, Stats, shortened};
use crate::{Authentication, FunctionState, InstanceSpec, SizeLimitRequest};

const MAX_LINE_BYTES: u64 = 1 << 20;
const STATE_DEADLINE: Duration = Duration::from_secs(10);
const SIZE_LIMIT_DEADLINE: Duration = Duration::from_secs(5);
/// A pause after each report, so that a runner that floods the socket cannot occupy the worker.
const PAUSE: Duration = Duration::from_millis(5);

/// A line from a runner.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(tag = "type", rename_all = "camelCase")]
pub(crate) enum Message {
    Ready,
    Failed {
        error: String,
    },
    Stats(Stats),
    State {
        id: u64,
        key: String,
        #[serde(flatten)]
        operation: Operation,
    },
    SizeLimit {
        topic: String,
    },
    #[serde(other)]
    Unknown,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(tag = "op", rename_all = "camelCase")]
pub(crate) enum Operation {
    Get,
    Put { value: String },
    Delete,
    Increment { amount: i64 },
}

/// The worker's side of one runner's socket.
pub(crate) struct Session<'a> {
    pub history: &'a Mutex<History>,
    pub state: Option<FunctionState>,
    pub size_limits: &'a mpsc::Sender<SizeLimitRequest>,
    /// The reason that the runner gave for its exit.
    pub failure: &'a Mutex<Option<String>>,
}

pub(crate) fn start_message(spec: &InstanceSpec, layout: &Layout, cluster: &str) -> Value {
    let broker = &spec.broker;
    let (token_file, plugin, parameters) = match &broker.authentication {
        Authentication::None => (None, None, None),
        Authentication::Token(_) => (Some(layout.token()), None, None),
        Authentication::Plugin { name, parameters } => (None, Some(name), Some(parameters)),
    };
    json!({
        "type": "start",
        "protocol": 1,
        "details": spec.details,
        "instanceId": spec.instance_id,
        "functionId": random::uuid().to_string(),
        "functionVersion": spec.version.to_string(),
        "cluster": cluster,
        "clusterVersion": spec.cluster_version,
        "package": layout.package().to_string_lossy(),
        "transformPackage": spec.code.transform.as_ref().map(|_| layout.transform().display().to_string()),
        "secrets": secrets(&spec.details),
        "memo": Memo::is_needed(&spec.details).then(|| layout.memo().display().to_string()),
        "broker": {
            "serviceUrl": broker.service_url,
            "webServiceUrl": broker.web_service_url,
            "tokenFile": token_file.as_ref().map(|file| file.to_string_lossy()),
            "authPlugin": plugin,
            "authParameters": parameters,
            "tlsTrustCertsFile": broker.tls_trust_certs.as_ref().map(|_| layout.certificates().display().to_string()),
            "tlsAllowInsecure": broker.tls_allow_insecure,
            "tlsVerifyHostname": broker.tls_verify_hostname,
        },
    })
}

impl Session<'_> {
    /// Serves the runner until it closes the socket.
    ///
    /// # Errors
    /// The runner has broken the protocol.
    pub(crate) async fn serve(&self, socket: UnixStream, start: Value) -> Result<(), String> {
        let mut socket = BufReader::new(socket);
        // A write fails if the runner has ended. What it said before that is still to be read.
        let _ = socket.write_all(format!("{start}\n").as_bytes()).await;
        while let Some(line) = read_line(&mut socket).await? {
            // The error of the parser would quote the line, which may hold a secret.
            match serde_json::from_slice(&line).map_err(|_| "the instance sent an invalid control message")? {
                Message::State { id, key, operation } => {
                    let answer = match self.access_state(&key, operation).await {
                        Ok(value) => {
                            json!({"type": "state", "id": id, "value": value.map(|value| BASE64_STANDARD.encode(value))})
                        }
                        Err(error) => json!({"type": "state", "id": id, "error": error}),
                    };
                    let _ = socket.write_all(format!("{answer}\n").as_bytes()).await;
                    tokio::task::yield_now().await;
                    continue;
                }
                Message::SizeLimit { topic } => {
                    let answer = json!({"type": "sizeLimit", "bytes": self.size_limit(topic).await});
                    let _ = socket.write_all(format!("{answer}\n").as_bytes()).await;
                }
                Message::Ready => self.history.lock().status.running = true,
                Message::Failed { error } => *self.failure.lock() = Some(shortened(error)),
                Message::Stats(stats) => self.history.lock().record(crate::now(), stats),
                Message::Unknown => {}
            }
            sleep(PAUSE * (1 + line.len() as u32 / (16 << 10))).await;
        }
        Ok(())
    }

    async fn size_limit(&self, topic: String) -> Option<u64> {
        let (answer, bytes) = oneshot::channel();
        let ask = async {
            self.size_limits.send(SizeLimitRequest { topic, answer }).await.ok()?;
            bytes.await.ok()
        };
        timeout(SIZE_LIMIT_DEADLINE, ask).await.ok()?
    }

    async fn access_state(&self, key: &str, operation: Operation) -> Result<Option<Bytes>, String> {
        let state = self.state.as_ref().ok_or("this worker has no state store: it needs a metadata store for that")?;
        let access = async {
            let done = match operation {
                Operation::Get => state.get(key).await,
                Operation::Put { value } => {
                    let value = BASE64_STANDARD.decode(value).map_err(|_| "a state value must be in Base64")?;
                    state.put(key, value.into()).await.map(|()| None)
                }
                Operation::Delete => state.delete(key).await.map(|()| None),
                Operation::Increment { amount } => {
                    state.increment(key, amount).await.map(|sum| Some(Bytes::copy_from_slice(&sum.to_be_bytes())))
                }
            };
            done.map_err(|error| error.to_string())
        };
        let late = |_| format!("the state store did not answer within {STATE_DEADLINE:?}; the outcome is unknown");
        timeout(STATE_DEADLINE, access).await.map_err(late)?
    }
}

/// Returns the next complete line, or `None` once the socket is closed.
pub(crate) async fn read_line(socket: &mut (impl AsyncBufRead + Unpin)) -> Result<Option<Vec<u8>>, String> {
    let mut line = Vec::new();
    match socket.take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await {
        Ok(_) if line.ends_with(b"\n") => Ok(Some(line)),
        Ok(bytes) if bytes as u64 == MAX_LINE_BYTES => {
            Err(format!("the instance sent a control message of more than {MAX_LINE_BYTES} bytes"))
        }
        Ok(_) | Err(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::StateStore;

    /// Plays a runner that sends `lines`, and returns the outcome, what the runner received, and the history.
    async fn play(lines: &str) -> (Result<(), String>, String, History) {
        let (history, failure) = (Mutex::new(History::new(crate::now())), Mutex::new(None));
        let state = StateStore::new(Arc::new(metadata::MemoryStore::new()), 1024).of("t", "n", "f");
        let (size_limits, _) = mpsc::channel(1);
        let session = Session { history: &history, state: Some(state), size_limits: &size_limits, failure: &failure };
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let runner = async {
            let _ = theirs.write_all(lines.as_bytes()).await;
            let _ = theirs.shutdown().await;
            let mut received = String::new();
            let _ = theirs.read_to_string(&mut received).await;
            received
        };
        let (outcome, received) = tokio::join!(session.serve(ours, json!({})), runner);
        (outcome, received, history.into_inner())
    }

    #[tokio::test]
    async fn a_runner_reports_and_uses_state() {
        let (outcome, received, history) =
            play(&crate::fuzz::CONTROL_MESSAGES.map(|line| line.to_owned() + "\n").concat()).await;
        assert_eq!(outcome, Ok(()));
        let answers: Vec<Value> = received.lines().skip(1).map(|line| serde_json::from_str(line).unwrap()).collect();
        let values: Vec<&Value> = answers.iter().map(|answer| &answer["value"]).collect();
        assert_eq!(json!(values), json!(["AAAAAAAAAAI=", null, "aGk=", null]));
        let status = history.status;
        assert_eq!((status.running, status.total.received, status.total.latency_ms.mean()), (true, 9, Some(0.25)));
        assert_eq!((&*status.user_exceptions[0].text, status.user_metrics["m"].sum), ("no", 3.0));
    }

    #[tokio::test]
    async fn a_broken_runner_is_refused() {
        assert!(play("secret\n").await.0.unwrap_err().ends_with("an invalid control message"));
        assert!(play(&" ".repeat(2 << 20)).await.0.unwrap_err().contains("more than 1048576 bytes"));
        assert_eq!(play("{\"type\":\"rea").await.0, Ok(()));
    }
}
