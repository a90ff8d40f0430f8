//! Runs the statements of the console's query page on `hulse sql serve`. Pulsar does not have this endpoint.
//!
//! The broker is a PostgreSQL client here, and logs in with the caller's credentials. It never uses its own.

use std::io;
use std::time::Duration;

use admin::reply::{self, Answer, Refusal};
use admin::{Admin, Body, Routes, Viewed, bearer_token, get, name_and_password};
use authorization::Permission;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse as _;
use bytes::{Buf as _, Bytes};
use runtime::net::TcpStream;
use serde::{Deserialize, Serialize};
use serde_json::json;
use thiserror::Error;
use tls::rustls::pki_types::ServerName;
use tls::{ClientSettings, ClientTls, TlsError};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::Semaphore;

use crate::Console;

pub(crate) const ROOT: &str = "/admin/v2/sql";

/// The limits of a result. What is beyond them is left out.
const MAX_ROWS: usize = 1000;
const MAX_BYTES: usize = 2 << 20;
const MAX_COLUMNS: usize = 200;
/// The SQL server has a time limit of its own. This one is for a server that does not answer.
const MAX_TIME: Duration = Duration::from_secs(600);

/// Bounds the memory of all results together.
static RUNNING: Semaphore = Semaphore::const_new(8);

const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
const PROTOCOL_3: [u8; 4] = [0, 3, 0, 0];
const WANTS_PASSWORD: [u8; 4] = [0, 0, 0, 3];
const INSUFFICIENT_PRIVILEGE: &[u8] = b"42501";
/// The SQLSTATE of the notices in which the server names the tables of a query, before it sends any of its rows.
const TABLE_NOTICE: &[u8] = b"01H01";
/// Bounds the audit record.
const MAX_TABLES: usize = 200;
/// The object ids of `int8`, `int2`, `int4`, `float4`, `float8` and `numeric`, and of the two timestamp types.
const NUMBER_TYPES: [u32; 6] = [20, 21, 23, 700, 701, 1700];
const TIME_TYPES: [u32; 2] = [1114, 1184];

/// The address of `hulse sql serve`.
#[derive(Clone, Debug)]
pub struct SqlService {
    address: String,
    tls: Option<(ClientTls, ServerName<'static>)>,
}

/// The reason why the keys name no usable SQL server.
#[derive(Debug, Error)]
pub enum SqlServiceError {
    #[error("sqlServiceTrustCertsFilePath needs an sqlServiceUrl that ends with ?sslmode=verify-full")]
    CertificatesWithoutTls,
    #[error("sqlServiceUrl must be postgresql://HOST:PORT, followed by ?sslmode=verify-full for TLS")]
    InvalidUrl,
    #[error("cannot set up TLS to the SQL server")]
    Tls(#[from] TlsError),
}

#[derive(Deserialize)]
struct Statement {
    sql: String,
}

/// The result of the last statement. Values are text.
#[derive(Default, Serialize)]
struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<Option<String>>>,
    truncated: bool,
}

#[derive(Serialize)]
struct Column {
    name: String,
    /// `number`, `time` or `text`.
    kind: &'static str,
}

pub(crate) fn routes() -> Routes {
    Routes::new().route("/", get(Permission::Open, is_configured).post(Permission::Open, run).showing_messages())
}

async fn is_configured(State(admin): State<Admin>) -> Answer {
    reply::json(json!({"configured": Console::of(&admin).settings.sql.is_some()}))
}

async fn run(State(admin): State<Admin>, headers: HeaderMap, body: Body) -> Answer {
    let unset = || Refusal::precondition("no SQL server is configured: run `hulse sql serve`, and set sqlServiceUrl");
    let service = Console::of(&admin).settings.sql.as_ref().ok_or_else(unset)?;
    let Statement { sql } = body.required("statement")?;
    if sql.contains('\0') {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "a statement cannot contain the character NUL"));
    }
    let password = name_and_password(&headers).map(|pair| format!("basic:{pair}"));
    let token = bearer_token(&headers).or(password.as_deref());
    let mut tables = Vec::new();
    let query = async {
        let _permit = RUNNING.acquire().await;
        service.query(token, &sql, &mut tables).await
    };
    let answer = match tokio::time::timeout(MAX_TIME, query).await.unwrap_or_else(|late| Err(late.into())) {
        Ok(Ok(table)) => reply::json(table),
        Ok(Err(refusal)) => Err(refusal),
        Err(error) => {
            let reason = format!("cannot reach the SQL server at {}: {error}", service.address);
            Err(Refusal::new(StatusCode::FAILED_DEPENDENCY, reason))
        }
    };
    let mut response = answer.into_response();
    response.extensions_mut().insert(Viewed::Tables(tables.join(", ")));
    Ok(response)
}

impl SqlService {
    /// Reads the values of `sqlServiceUrl` and `sqlServiceTrustCertsFilePath`.
    pub fn new(url: &str, trusted: &str) -> Result<Option<Self>, SqlServiceError> {
        let plain = url.strip_suffix("?sslmode=verify-full");
        if plain.is_none() && !trusted.is_empty() {
            return Err(SqlServiceError::CertificatesWithoutTls);
        }
        if url.is_empty() {
            return Ok(None);
        }
        let invalid = || SqlServiceError::InvalidUrl;
        let address = plain.unwrap_or(url).strip_prefix("postgresql://").ok_or_else(invalid)?.trim_end_matches('/');
        let (host, _) = address.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).ok_or_else(invalid)?;
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|_| invalid())?;
        let settings = ClientSettings { trusted: (!trusted.is_empty()).then(|| trusted.into()), ..Default::default() };
        let tls = plain.map(|_| ClientTls::new(settings)).transpose()?;
        Ok(Some(SqlService { address: address.to_owned(), tls: tls.map(|tls| (tls, name)) }))
    }

    /// The inner error has the server's message. Dropping the connection cancels the query.
    /// `tables` gets those that the server reports, also if the query fails.
    async fn query(
        &self,
        token: Option<&str>,
        sql: &str,
        tables: &mut Vec<String>,
    ) -> io::Result<Result<Table, Refusal>> {
        let mut socket = TcpStream::connect(&self.address).await?;
        let Some((tls, name)) = &self.tls else { return converse(socket, token, sql, tables).await };
        socket.write_all(&TLS_REQUEST).await?;
        if socket.read_u8().await? != b'S' {
            return Err(io::Error::other("it does not offer TLS"));
        }
        converse(tls.connector().connect(name.clone(), socket).await?, token, sql, tables).await
    }
}

async fn converse(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    token: Option<&str>,
    sql: &str,
    tables: &mut Vec<String>,
) -> io::Result<Result<Table, Refusal>> {
    let mut socket = BufReader::new(socket);
    let user = if token.is_some() { "console" } else { "anonymous" };
    let mut request = Some(frame(b"", &[&PROTOCOL_3, b"hulse.console\0on\0user\0", user.as_bytes(), b"\0"]));
    let (mut table, mut bytes_left, mut is_asked) = (Table::default(), MAX_BYTES, false);
    let malformed = || io::Error::other("its answer is not of the PostgreSQL protocol");
    loop {
        if let Some(request) = request.take() {
            socket.write_all(&request).await?;
            socket.flush().await?;
        }
        let (kind, size) = (socket.read_u8().await?, socket.read_u32().await? as usize);
        if size > bytes_left || kind == b'D' && table.rows.len() == MAX_ROWS {
            return if is_asked { Ok(Ok(Table { truncated: true, ..table })) } else { Err(malformed()) };
        }
        bytes_left -= size;
        let mut body = vec![0; size.checked_sub(4).ok_or_else(malformed)?];
        socket.read_exact(&mut body).await?;
        let mut body = Bytes::from(body);
        match kind {
            b'R' if body[..] == WANTS_PASSWORD => request = Some(frame(b"p", &[token.unwrap_or_default().as_bytes()])),
            b'Z' if is_asked => return Ok(Ok(table)),
            b'Z' => (request, is_asked) = (Some(frame(b"Q", &[sql.as_bytes()])), true),
            b'T' => table = Table { columns: list(&mut body, column).ok_or_else(malformed)?, ..Table::default() },
            b'D' => table.rows.push(list(&mut body, value).ok_or_else(malformed)?),
            b'N' if field(&body, b"C") == TABLE_NOTICE => {
                let name = String::from_utf8_lossy(field(&body, b"M")).into_owned();
                if tables.len() < MAX_TABLES && !tables.contains(&name) {
                    tables.push(name);
                }
            }
            b'E' => {
                let is_denied = field(&body, b"C") == INSUFFICIENT_PRIVILEGE;
                let status = if is_denied { StatusCode::FORBIDDEN } else { StatusCode::BAD_REQUEST };
                return Ok(Err(Refusal::new(status, String::from_utf8_lossy(field(&body, b"M")))));
            }
            _ => continue,
        }
        table.truncated |= matches!(kind, b'T' | b'D') && !body.is_empty();
    }
}

/// Returns a message whose body is `parts` and a NUL.
fn frame(kind: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [kind, &(body.len() as u32 + 5).to_be_bytes(), &body, b"\0"].concat()
}

/// Returns a field of an error or a notice.
fn field<'a>(body: &'a [u8], name: &[u8]) -> &'a [u8] {
    body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(name)).unwrap_or_default()
}

fn list<T>(body: &mut Bytes, item: fn(&mut Bytes) -> Option<T>) -> Option<Vec<T>> {
    (0..body.try_get_u16().ok()?).take(MAX_COLUMNS).map(|_| item(body)).collect()
}

fn column(body: &mut Bytes) -> Option<Column> {
    let name = body.split_to(body.iter().position(|byte| *byte == 0)?);
    // The NUL, the table's id and the column's number precede the type; its size, modifier and format follow it.
    let oid = (body.len() >= 19).then(|| body.split_to(19))?.slice(7..).get_u32();
    let kind = match oid {
        _ if NUMBER_TYPES.contains(&oid) => "number",
        _ if TIME_TYPES.contains(&oid) => "time",
        _ => "text",
    };
    Some(Column { name: String::from_utf8_lossy(&name).into_owned(), kind })
}

fn value(body: &mut Bytes) -> Option<Option<String>> {
    let Ok(size) = usize::try_from(body.try_get_i32().ok()?) else { return Some(None) };
    (size <= body.len()).then(|| Some(String::from_utf8_lossy(&body.split_to(size)).into_owned()))
}
