//! A client of several servers. Proxies in front of one server stand for them, so that each can be frozen alone.

use metadata::{CreateMode, Expected};

use super::servers::proxy::NetworkCondition::{Healthy, LateRequests, NoRequests};
use super::*;

async fn two_servers(server: &Server) -> ([Proxy; 2], Arc<dyn MetadataStore>) {
    let proxies = [Proxy::to(server.port()).await, Proxy::to(server.port()).await];
    let [first, second] = proxies.each_ref().map(|proxy| format!("127.0.0.1:{}", proxy.port));
    let address = match server.address() {
        Address::ZooKeeper { .. } => format!("zk:{first},{second}"),
        _ => format!("etcd:http://{first},http://{second}"),
    };
    // The timeouts of the libraries' connections are longer than that of an operation.
    let (session_timeout, operation_timeout) = (Duration::from_secs(30), Duration::from_secs(10));
    let options = ConnectOptions { session_timeout, operation_timeout, ..options() };
    (proxies, connect(&address.parse().unwrap(), &options).await.unwrap())
}

#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn writes_watches_and_the_session_move_away_from_a_frozen_server() {
    on_every_server(async |server| {
        let (proxies, store) = two_servers(&server).await;
        store.create("/lock", value(""), CreateMode::Ephemeral).await.unwrap();
        for (round, frozen) in proxies.iter().cycle().take(3).enumerate() {
            let path = format!("/round-{round}");
            let mut watch = store.watch(&path);
            frozen.set(LateRequests);
            store.put(&path, value("x"), Expected::Absent).await.unwrap();
            watch.next().await.unwrap();
            frozen.set(Healthy);
        }
        assert_eq!(store.session().current().generation, 1);
        assert!(store.get("/lock").await.unwrap().unwrap().stat.mine);
    });
}

/// ZooKeeper itself refuses the requests of a session that has moved.
#[test]
#[ignore = "needs etcd and ZooKeeper; `cargo xtask test` runs it"]
fn a_write_that_an_etcd_member_never_answered_is_cancelled_before_it_is_sent_again() {
    let server = Server::start(Kind::Etcd);
    run(within(async {
        let (proxies, store) = two_servers(&server).await;
        let (_proxies, other) = two_servers(&server).await;
        let mut watch = other.watch("/");
        // Both are frozen at first, because either may be the current one.
        proxies.iter().for_each(|proxy| proxy.set(NoRequests));
        let thaw_the_other = async {
            tokio::select! {
                () = proxies[0].wait_until_dropped("/written") => proxies[1].set(Healthy),
                () = proxies[1].wait_until_dropped("/written") => proxies[0].set(Healthy),
            }
        };
        tokio::join!(store.put("/written", value("x"), Expected::Absent), thaw_the_other).0.unwrap();
        assert_eq!(watch.next().await.unwrap().path(), Some("/hulse-write-barrier"));
        // A client that has not seen the barrier yet still writes exactly once.
        assert_eq!(other.put("/written", value("y"), Expected::Any).await.unwrap().version, 1);
    }));
}
