//! The sink `redis`.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use connector::changes::{self, Changes, KeyedWrite, Owner, Write};
use connector::tls::Tls;
use connector::{
    Batching, Config, Connector, Error, InvalidConfig, Key, Record, Rejection, Role, Sink, async_trait, rustls,
};
use futures_util::future::try_join_all;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::socket2::SockRef;
use redis::{AsyncConnectionConfig, RedisConnectionInfo, Value};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::{Address, converted, not_connected};

pub(crate) const SINK: Connector = Connector {
    name: "redis",
    description: "Sets each message's key to its value in Redis. A null value deletes the key, and a message without a key \
        goes to the dead letter topic.\n\n\
        A message is acknowledged when Redis has answered. It then survives a crash of Redis only with `appendfsync always`.",
    keys: &[KEYS, changes::KEYS, changes::COLLISION_KEYS, connector::tls::KEYS],
    role: Role::Sink(new),
};

#[rustfmt::skip]
const KEYS: &[Key] = &[
    Key::list("redisHosts", "The server as `host:port`, or some nodes of a cluster.").required(),
    Key::text("redisUser", "The user, if it is not the default one."),
    Key::text("redisPassword", "The password.").secret(),
    Key::int("redisDatabase", 0..=i32::MAX as i64, "The number of the database.").default("0"),
    Key::choice("clientMode", &["Standalone", "Cluster"], "Whether the server is a node of Redis Cluster.").default("Standalone"),
    Key::bool("redisUseTls", "Connect with TLS.").default("false"),
    Key::ignored("autoReconnect", "The sink always connects again."),
    Key::int("requestQueue", 1..=i32::MAX as i64, "The most commands that wait for an answer.").default("2147483647"),
    Key::bool("tcpNoDelay", "Set `TCP_NODELAY` on the connection.").default("true"),
    Key::bool("keepAlive", "Set `SO_KEEPALIVE` on the connection.").default("false"),
    Key::int("connectTimeout", 1..=3_600_000, "The time to connect, in milliseconds.").default("10000"),
    Key::int("operationTimeout", 1..=3_600_000, "The time for Redis to answer, in milliseconds.").default("10000"),
    Key::int("batchSize", 1..=1_000_000, "The most records in a batch.").default("200"),
    Key::int("batchTimeMs", 0..=3_600_000, "The longest time that a record waits for its batch to fill.").default("1000"),
];

const SLOTS: u16 = 16_384;

struct Redis {
    seeds: Vec<Address>,
    login: RedisConnectionInfo,
    is_cluster: bool,
    tls: Option<Tls>,
    has_no_delay: bool,
    has_keep_alive: bool,
    connect_time: Duration,
    operation_time: Duration,
    batching: Batching,
    changes: Changes,
    nodes: Vec<Node>,
    /// The tasks that drive the connections. They end when this is dropped.
    drivers: JoinSet<()>,
}

/// A server that takes writes.
struct Node {
    address: Address,
    slots: Vec<RangeInclusive<u16>>,
    connection: MultiplexedConnection,
}

fn new(config: &Config) -> Result<Box<dyn Sink>, InvalidConfig> {
    let (seeds, is_cluster) = (Address::list(config, "redisHosts", 6379)?, config.text("clientMode") == "Cluster");
    if !is_cluster && seeds.len() > 1 {
        return Err("the key `redisHosts` lists several servers: name one, or set `clientMode` to `Cluster`".into());
    }
    if is_cluster && config.int("redisDatabase") != 0 {
        return Err("Redis Cluster has only the database 0: remove `redisDatabase`".into());
    }
    let mut login = RedisConnectionInfo::default().set_db(config.int("redisDatabase"));
    if let Some(user) = config.optional("redisUser") {
        login = login.set_username(user);
    }
    if let Some(password) = config.optional("redisPassword") {
        login = login.set_password(password);
    }
    let tls = Tls::new(config)?;
    if !config.bool("redisUseTls") && tls != Tls::default() {
        return Err("the keys for TLS need `redisUseTls`".into());
    }
    let (connect_time, operation_time) = (config.millis("connectTimeout"), config.millis("operationTimeout"));
    Ok(Box::new(Redis {
        batching: Batching {
            max_records: config.count("batchSize").min(config.count("requestQueue")),
            max_delay: config.millis("batchTimeMs"),
            timeout: (connect_time + operation_time) * (seeds.len() as u32 + 1),
            ..Batching::default()
        },
        seeds,
        changes: Changes::keyed(config)?,
        login,
        is_cluster,
        tls: config.bool("redisUseTls").then_some(tls),
        has_no_delay: config.bool("tcpNoDelay"),
        has_keep_alive: config.bool("keepAlive"),
        connect_time,
        operation_time,
        nodes: Vec::new(),
        drivers: JoinSet::new(),
    }))
}

#[async_trait(?Send)]
impl Sink for Redis {
    fn copies_bytes(&self) -> bool {
        true
    }

    fn batching(&self) -> Batching {
        Batching { ..self.batching }
    }

    async fn connect(&mut self) -> Result<(), Error> {
        (self.nodes, self.drivers) = (Vec::new(), JoinSet::new());
        let mut outcome = Err(not_connected());
        for seed in self.seeds.clone() {
            outcome = self.find_nodes(seed).await;
            if outcome.is_ok() {
                break;
            }
        }
        self.nodes = outcome?;
        Ok(())
    }

    async fn write(&mut self, records: &[Record]) -> Result<Vec<Rejection>, Error> {
        let (mut keyed, mut rejections) = converted(records, |record| {
            self.changes.keyed_write(record, || {
                let key = record.key.bytes().ok_or("the record has no key")?;
                Ok((key[..].into(), record.value.bytes().map_or(Write::Delete, |value| Write::Set(value[..].into()))))
            })
        });
        self.reject_collisions(records, &mut keyed, &mut rejections).await?;
        let mut pipelines = vec![redis::pipe(); self.nodes.len()];
        for (index, keyed) in keyed {
            let Some((key, write)) = keyed else { continue };
            let node = self.node_of(&key)?;
            let (node, pipeline) = (&mut self.nodes[node], &mut pipelines[node]);
            match write {
                Write::Set(value) => _ = pipeline.cmd("SET").arg(&key[..]).arg(&value[..]),
                Write::Delete => _ = pipeline.cmd("DEL").arg(&key[..]),
                Write::Patch(row) => {
                    // The earlier commands may write this key. Unlike GET, MGET does not fail for a key of another type.
                    let replies =
                        pipeline.cmd("MGET").arg(&key[..]).query_async::<Vec<Value>>(&mut node.connection).await;
                    let replies = replies.map_err(|error| node.unavailable(&error))?;
                    pipeline.clear();
                    let stored = match replies.last().and_then(Value::as_sequence) {
                        Some([Value::BulkString(stored)]) => &stored[..],
                        _ => &[],
                    };
                    let (value, reason) = changes::patched(&records[index], row, stored);
                    rejections.extend(reason.map(|reason| Rejection { index, reason }));
                    if let Some(value) = value {
                        pipeline.cmd("SET").arg(&key[..]).arg(&value[..]);
                    }
                }
            }
        }
        // A redirection fails the batch too. The slots are read again before it is repeated.
        let writes = self.nodes.iter_mut().zip(&pipelines).filter(|(_, pipeline)| !pipeline.is_empty());
        try_join_all(writes.map(|(node, pipeline)| async move {
            pipeline.exec_async(&mut node.connection).await.map_err(|error| node.unavailable(&error))
        }))
        .await?;
        Ok(rejections)
    }
}

impl Node {
    fn unavailable(&self, error: &redis::RedisError) -> Error {
        Error::Unavailable(format!("cannot write to Redis at {}: {:.500}", self.address, error.to_string()))
    }
}

impl Redis {
    fn node_of(&self, key: &[u8]) -> Result<usize, Error> {
        let slot = if self.is_cluster { slot_of(key) } else { 0 };
        let node = self.nodes.iter().position(|node| node.slots.iter().any(|slots| slots.contains(&slot)));
        node.ok_or_else(|| Error::Unavailable(format!("no node of Redis serves the slot {slot}")))
    }

    /// Removes the writes whose keys have the rows of other tables.
    async fn reject_collisions(
        &self,
        records: &[Record],
        writes: &mut [(usize, Option<KeyedWrite<'_>>)],
        rejections: &mut Vec<Rejection>,
    ) -> Result<(), Error> {
        let claims = writes.iter_mut().filter_map(|(index, write)| {
            Some((self.changes.claimant(&records[*index])?, write.as_ref()?.0.to_vec(), *index, write))
        });
        let claims: Vec<_> = claims.collect();
        let reads = claims.iter().map(|(_, key, ..)| async move {
            let node = &self.nodes[self.node_of(key)?];
            let read = redis::cmd("MGET").arg(&key[..]).query_async::<Value>(&mut node.connection.clone()).await;
            if read.as_ref().is_err_and(|error| error.code() == Some("NOPERM")) {
                // The batch fails, and is converted anew for its next attempt.
                self.changes.waive_check();
            }
            Ok::<_, Error>(match read.map_err(|error| node.unavailable(&error))?.as_sequence() {
                Some([Value::BulkString(stored)]) => Owner::of_json(stored),
                _ => Owner::default(),
            })
        });
        let (stored, mut owners) = (try_join_all(reads).await?, HashMap::new());
        for ((table, key, index, write), stored) in claims.into_iter().zip(stored) {
            let is_delete = matches!(write, Some((_, Write::Delete)));
            if let Err(reason) = owners.entry(key).or_insert(stored).claim(&table, is_delete) {
                rejections.push(Rejection::new(index, reason));
                *write = None;
            }
        }
        Ok(())
    }

    async fn find_nodes(&mut self, seed: Address) -> Result<Vec<Node>, Error> {
        let mut connection = self.open(&seed).await?;
        if !self.is_cluster {
            let all_slots = 0..=SLOTS - 1;
            return Ok(vec![Node { address: seed, slots: vec![all_slots], connection }]);
        }
        let ranges = redis::cmd("CLUSTER").arg("SLOTS").query_async::<Value>(&mut connection).await;
        let ranges = ranges.map_err(|error| Error::unavailable("cannot read the slots of Redis Cluster", &error))?;
        let mut nodes = Vec::<Node>::new();
        for (slots, address) in ranges.as_sequence().unwrap_or_default().iter().filter_map(|range| owner(range, &seed))
        {
            match nodes.iter_mut().find(|node| node.address == address) {
                Some(node) => node.slots.push(slots),
                None => nodes.push(Node { connection: self.open(&address).await?, address, slots: vec![slots] }),
            }
        }
        Ok(nodes)
    }

    async fn open(&mut self, address: &Address) -> Result<MultiplexedConnection, Error> {
        let doing = format!("cannot connect to Redis at {address}");
        let tls = self.tls.as_ref().map(Tls::client_config).transpose()?;
        let opened = tokio::time::timeout(self.connect_time, async {
            let stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
            stream.set_nodelay(self.has_no_delay)?;
            SockRef::from(&stream).set_keepalive(self.has_keep_alive)?;
            let Some(tls) = tls else { return self.log_in(stream).await };
            let name = rustls::pki_types::ServerName::try_from(address.host.clone()).map_err(std::io::Error::other)?;
            self.log_in(tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(name, stream).await?).await
        });
        let opened = opened.await.map_err(|error| Error::unavailable(&doing, &error))?;
        opened.map_err(|error| Error::Unavailable(format!("{doing}: {error}")))
    }

    async fn log_in(
        &mut self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> redis::RedisResult<MultiplexedConnection> {
        let settings = AsyncConnectionConfig::new().set_response_timeout(Some(self.operation_time));
        let (connection, driver) = MultiplexedConnection::new_with_config(&self.login, stream, settings).await?;
        self.drivers.spawn(driver);
        Ok(connection)
    }
}

/// Reads one entry of the answer to `CLUSTER SLOTS`: the first slot, the last slot, and the primary.
fn owner(range: &Value, asked: &Address) -> Option<(RangeInclusive<u16>, Address)> {
    let [Value::Int(first), Value::Int(last), Value::Array(primary), ..] = range.as_sequence()? else { return None };
    let (host, port) = match &primary[..] {
        [Value::BulkString(host), Value::Int(port), ..] if !host.is_empty() => {
            (String::from_utf8(host.clone()).ok()?, port)
        }
        // A node without an endpoint is reached as the one that was asked.
        [_, Value::Int(port), ..] => (asked.host.clone(), port),
        _ => return None,
    };
    Some((u16::try_from(*first).ok()?..=u16::try_from(*last).ok()?, Address { host, port: u16::try_from(*port).ok()? }))
}

/// The slot is the CRC-16 (XMODEM) of the key, or of its first part in braces if that is not empty.
fn slot_of(key: &[u8]) -> u16 {
    let after_brace = key.iter().position(|byte| *byte == b'{').map(|open| &key[open + 1..]);
    let tag = after_brace.and_then(|rest| Some(&rest[..rest.iter().position(|byte| *byte == b'}')?]));
    let add_bit = |crc: u16, _| if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
    let hashed = tag.filter(|tag| !tag.is_empty()).unwrap_or(key);
    hashed.iter().fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), add_bit)) % SLOTS
}

#[cfg(test)]
mod tests {
    use connector::json;

    use super::*;
    use crate::refusal;

    /// The numbers are those of `CLUSTER KEYSLOT` in Redis 7.0.
    #[test]
    fn slots() {
        assert_eq!(["123456789", "foo", "a{foo}b{c}"].map(|key| slot_of(key.as_bytes())), [12739, 12182, 12182]);
        assert_ne!(slot_of(b"{}foo"), slot_of(b""));
    }

    #[test]
    fn keys_that_cannot_be_honoured() {
        assert_eq!(refusal(&SINK, json!({"redisHosts": "a,b:1", "clientMode": "cluster"})), "");
        assert!(refusal(&SINK, json!({"redisHosts": "a,b"})).contains("several servers"));
        assert!(refusal(&SINK, json!({"redisHosts": "a", "tlsTrustCertsFilePath": "/ca"})).contains("redisUseTls"));
    }
}
