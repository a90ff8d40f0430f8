//! The test fixture: the complete HTTP service in front of a broker with an in-memory metadata store and bookie.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header;
use axum::response::Response;
use bookkeeper_proto::{BookieId, DigestType};
use broker::{Broker, BrokerConfig};
use ledger::{BookieAccess, Ledgers, LedgersConfig};
use managed_ledger::{CacheBudget, Context, ManagedLedgerConfig};
use memory_bookie::MemoryBookie;
use metadata::{MemoryStore, MetadataStore};
use network::Network;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tower::ServiceExt;

use crate::{Admin, Limits, Listener, Settings, service};

pub(super) struct Fixture {
    pub(super) admin: Admin,
    pub(super) store: Arc<MemoryStore>,
    pub(super) bookie: Arc<MemoryBookie>,
}

/// Runs `test` with a fresh broker.
pub(super) fn with_fixture(config: BrokerConfig, settings: Settings, test: impl AsyncFnOnce(Fixture)) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let store = MemoryStore::new();
        ledger::initialize(&store, "instance").await.unwrap();
        let fixture = Fixture::open(store, Arc::default(), config, settings).await;
        let broker = fixture.admin.broker.clone();
        test(fixture).await;
        broker.shutdown().await;
    });
}

/// Runs `test` with two brokers of one cluster, which reach each other over HTTP.
pub(super) fn with_two_brokers(test: impl AsyncFnOnce(&Fixture, &Fixture)) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let store = MemoryStore::new();
        ledger::initialize(&store, "instance").await.unwrap();
        let bookie: Arc<MemoryBookie> = Arc::default();
        let mut fixtures = Vec::new();
        for _ in 0..2 {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let config = BrokerConfig {
                broker_id: address.to_string(),
                service_url: format!("pulsar://{address}"),
                web_service_url: format!("http://{address}"),
                ..BrokerConfig::default()
            };
            let fixture = Fixture::open(store.connect(), bookie.clone(), config, Settings::default()).await;
            let listeners =
                vec![Listener { socket: listener.into(), tls: None, origins: Default::default(), threads: Vec::new() }];
            tokio::spawn(crate::serve(listeners, Limits::default(), fixture.admin.clone(), std::future::pending()));
            fixtures.push(fixture);
        }
        test(&fixtures[0], &fixtures[1]).await;
        for fixture in fixtures {
            fixture.admin.broker.shutdown().await;
        }
    });
}

impl Fixture {
    async fn open(store: MemoryStore, bookie: Arc<MemoryBookie>, config: BrokerConfig, settings: Settings) -> Fixture {
        let memory = Arc::new(store);
        let store: Arc<dyn MetadataStore> = memory.clone();
        let bookies: Vec<(BookieId, Arc<dyn BookieAccess>)> = vec![("bookie:3181".into(), bookie.clone())];
        let ledgers = Ledgers::new(store.clone(), bookies, LedgersConfig::default(), StdRng::seed_from_u64(1));
        let context = Context {
            metadata: store,
            ledgers: Arc::new(ledgers),
            digest: DigestType::Crc32c,
            config: Arc::new(ManagedLedgerConfig::default()),
            cache: Arc::new(CacheBudget::new(16 << 20)),
            tiered: None,
        };
        let broker =
            Broker::start(BrokerConfig { shards: config.shards.or(Some(1)), ..config }, context).await.unwrap();
        let settings = Settings { version: "4.0.1", ..settings };
        let network = Network::new(broker, Default::default());
        Fixture { admin: Admin::new(&network, settings, Vec::new), store: memory, bookie }
    }

    /// Sends `METHOD path [body]` and returns the status and the body. A request body that begins with `@type ` is sent
    /// with that content type.
    pub(super) async fn request(&self, line: &str) -> (u16, String) {
        let answer = self.response(line).await;
        let status = answer.status().as_u16();
        let body = to_bytes(answer.into_body(), 16 << 20).await.unwrap();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    /// Sends a request and returns the status and the `Location` header.
    pub(super) async fn request_location(&self, line: &str) -> (u16, Option<String>) {
        let answer = self.response(line).await;
        let location = answer.headers().get(header::LOCATION).map(|there| there.to_str().unwrap().to_owned());
        (answer.status().as_u16(), location)
    }

    /// Sends a request and returns the response without reading its body.
    pub(super) async fn response(&self, line: &str) -> Response {
        let mut parts = line.splitn(3, ' ');
        let (method, path) = (parts.next().unwrap(), parts.next().unwrap());
        let mut request = Request::builder().method(method).uri(path);
        let body = parts.next().unwrap_or_default();
        let body = match body.strip_prefix('@') {
            Some(typed) => {
                let (content_type, body) = typed.split_once(' ').unwrap();
                request = request.header(header::CONTENT_TYPE, content_type);
                body
            }
            None if body.is_empty() => body,
            None => {
                request = request.header(header::CONTENT_TYPE, "application/json");
                body
            }
        };
        let request = request.body(Body::from(body.to_owned())).unwrap();
        service(self.admin.clone()).oneshot(request).await.unwrap()
    }

    /// Runs a table with one request per line: `METHOD path [body] => status [body]`.
    ///
    /// If no expected body is given, only the status is compared. A final `*` matches any remainder. An error reason is
    /// written without its JSON, as in `404 reason: …`.
    pub(super) async fn check(&self, table: &str) {
        for line in table.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (request, expected) = line.split_once(" => ").unwrap_or_else(|| panic!("no `=>` in `{line}`"));
            let (status, body) = self.request(request).await;
            let body = match serde_json::from_str::<serde_json::Value>(&body) {
                Ok(json) => match json.get("reason").and_then(serde_json::Value::as_str) {
                    Some(reason) if status >= 400 => format!("reason: {reason}"),
                    _ => body,
                },
                Err(_) => body,
            };
            let got = format!("{status} {body}");
            let fine = match (expected.strip_suffix('*'), expected.contains(' ')) {
                (Some(start), _) => got.starts_with(start),
                (None, true) => got == expected,
                (None, false) => status.to_string() == expected,
            };
            assert!(fine, "{request}\n    expected {expected}\n    got      {got}");
        }
    }
}
