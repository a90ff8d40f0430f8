//! The process that serves one connection after its login.
//!
//! DataFusion counts only the memory of sorts, joins and groups, a failed allocation aborts a Rust program, and a
//! thread cannot be stopped from outside. Only a process can therefore be limited whatever its statements do.
//!
//! Its standard input is the socket for the PostgreSQL protocol, and its standard output is the control socket.

use std::io;
use std::os::fd::AsFd;

use cli_common::connection_args::Cluster;
use client::Credentials;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use topic_tables::postgres::Zone;
use topic_tables::{Engine, Session, Settings};

use super::connection::Connection;
use super::error::Ended;
use super::memory::Memory;
use super::turn::Turn;
use super::variables::{self, Variables};
use super::wire::Wire;
use crate::Failure;

/// The environment variable that makes `hulse-sql serve` a session process.
pub const SESSION_VARIABLE: &str = "HULSE_SQL_SESSION";

/// The first message on the control socket. Other users of the machine could read a token on a command line.
pub(super) struct Login {
    /// A token, or `NAME:PASSWORD`.
    pub(super) token: Option<String>,
    pub(super) namespace: String,
    pub(super) time_zone: Option<String>,
    /// Whether a broker asks for its console. It masks columns by their names, and logs the tables of each query.
    pub(super) is_console: bool,
}

pub async fn run(mut cluster: Cluster, settings: Settings) -> Result<(), Failure> {
    // It would be listed as `exe`.
    std::fs::write("/proc/self/comm", "hulse-sql")?;
    // A process that is computing would not notice that its sockets are closed.
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    let (mut wire, mut control) = (Wire::new(socket(io::stdin())?), socket(io::stdout())?);
    let Login { token, namespace, time_zone, is_console } = Login::read(&mut control).await?;
    if let Some(token) = token {
        cluster.options.credentials = credentials(&token);
    }
    let query_bytes = settings.limits.memory_bytes;
    let mut session = Session::new(&Engine::new(settings, variables::functions())?, &cluster, &namespace)?;
    session.has_descriptive_names = is_console;
    // JDBC sends the zone of its machine unasked. If that is unknown, the client is told that the zone is UTC.
    session.zone = time_zone.and_then(|name| Zone::parse(&name).ok()).unwrap_or_default();
    let variables = Variables::new(&mut session)?;
    let turn = Turn::new(control, Memory::limit(query_bytes)?);
    if let Err(Ended::Refused(refusal)) = Connection::new(&mut wire, session, variables, turn, is_console).run().await {
        wire.refuse(&refusal).await;
    }
    Ok(())
}

/// Returns the credentials for [`Login::token`]. No token has a colon.
pub(super) fn credentials(token: &str) -> Credentials {
    let Some((name, password)) = token.split_once(':') else { return Credentials::token(token) };
    let parameters = serde_json::json!({ "userId": name, "password": password }).to_string();
    Credentials::from_plugin("basic", &parameters).expect("both parameters are given")
}

fn socket(stream: impl AsFd) -> io::Result<UnixStream> {
    UnixStream::from_std(stream.as_fd().try_clone_to_owned()?.into())
}

impl Login {
    pub(super) async fn write(&self, control: &mut UnixStream) -> io::Result<()> {
        let json = serde_json::to_vec(&(&self.token, &self.namespace, &self.time_zone, self.is_console))?;
        control.write_u32(json.len() as u32).await?;
        control.write_all(&json).await
    }

    async fn read(control: &mut UnixStream) -> io::Result<Self> {
        let mut json = vec![0; control.read_u32().await? as usize];
        control.read_exact(&mut json).await?;
        let (token, namespace, time_zone, is_console) = serde_json::from_slice(&json)?;
        Ok(Login { token, namespace, time_zone, is_console })
    }
}
