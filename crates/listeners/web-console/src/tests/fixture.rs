//! The test fixture: brokers of one cluster with an in-memory metadata store and bookie, each with the console.

use std::sync::Arc;

use admin::{Admin, Limits, Listener};
use authorization::Caller;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::response::Response;
use bookkeeper_proto::DigestType;
use broker::{Broker, BrokerConfig};
use ledger::{BookieAccess, Ledgers, LedgersConfig};
use managed_ledger::{CacheBudget, Context};
use memory_bookie::MemoryBookie;
use metadata::{MemoryStore, MetadataStore};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tower::ServiceExt;

use crate::{Console, Settings};

pub(super) struct Fixture {
    pub(super) admin: Admin,
}

/// Runs `test` with fresh brokers, which reach each other over HTTP.
pub(super) fn with_brokers<const COUNT: usize>(
    config: BrokerConfig,
    of_admin: admin::Settings,
    settings: Settings,
    test: impl AsyncFnOnce([&Fixture; COUNT]),
) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let (store, mut fixtures) = (MemoryStore::new(), Vec::new());
        ledger::initialize(&store, "instance").await.unwrap();
        let bookie: Arc<dyn BookieAccess> = Arc::new(MemoryBookie::default());
        for _ in 0..COUNT {
            let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = socket.local_addr().unwrap();
            let config = BrokerConfig {
                broker_id: address.to_string(),
                service_url: format!("pulsar://{address}"),
                web_service_url: format!("http://{address}"),
                shards: Some(1),
                ..config.clone()
            };
            let metadata: Arc<dyn MetadataStore> = Arc::new(store.connect());
            let bookies = vec![("bookie:3181".into(), bookie.clone())];
            let ledgers = Ledgers::new(metadata.clone(), bookies, LedgersConfig::default(), StdRng::seed_from_u64(1));
            let context = Context {
                metadata,
                ledgers: Arc::new(ledgers),
                digest: DigestType::Crc32c,
                config: Arc::default(),
                cache: Arc::new(CacheBudget::new(16 << 20)),
                tiered: None,
            };
            let broker = Broker::start(config, context).await.unwrap();
            let monitor = conditions::Monitor::new(&address.to_string());
            broker_checks::add_to(&monitor, &broker, false);
            let network = network::Network::new(broker, Default::default());
            let audit_trail = audit_trail::AuditTrail::open(address.to_string(), Arc::new(store.connect()), None);
            let console = Console::new(settings.clone(), &network, monitor, audit_trail);
            let admin = Admin::new(&network, of_admin.clone(), Vec::new).with_extension(Some(console));
            let listeners =
                vec![Listener { socket: socket.into(), tls: None, origins: Default::default(), threads: Vec::new() }];
            tokio::spawn(admin::serve(listeners, Limits::default(), admin.clone(), std::future::pending()));
            fixtures.push(Fixture { admin });
        }
        test(std::array::from_fn(|index| &fixtures[index])).await;
        for fixture in fixtures {
            fixture.admin.broker.shutdown().await;
        }
    });
}

impl Fixture {
    pub(super) async fn send(&self, request: Request) -> Response {
        admin::service(self.admin.clone()).oneshot(request).await.unwrap()
    }

    /// Sends `METHOD path [JSON]` as `role`, and returns the status and the body.
    pub(super) async fn request(&self, line: &str, role: Option<&str>) -> (u16, String) {
        let mut words = line.splitn(3, ' ');
        let request = Request::builder().method(words.next().unwrap()).uri(words.next().unwrap());
        let request =
            request.header("content-type", "application/json").extension(Caller::new(role.map(Into::into), None, None));
        let answer = self.send(request.body(Body::from(words.next().unwrap_or_default().to_owned())).unwrap()).await;
        let status = answer.status().as_u16();
        (status, String::from_utf8(to_bytes(answer.into_body(), 16 << 20).await.unwrap().to_vec()).unwrap())
    }

    /// Runs a table with one request per line: `METHOD path [JSON] => status`.
    pub(super) async fn check(&self, table: &str) {
        for line in table.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (request, expected) = line.split_once(" => ").unwrap();
            let (status, body) = self.request(request, None).await;
            assert_eq!(status.to_string(), expected, "{request}: {body}");
        }
    }
}
