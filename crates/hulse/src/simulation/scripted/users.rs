//! Users and revocations on nodes that restart or lose the metadata store.

use metadata::Expected;

use crate::simulation::protocols::mqtt::*;
use crate::simulation::script::*;
use crate::simulation::store::delay_watches;

const BAD_CREDENTIALS: u8 = 0x86;
const NOT_AUTHORIZED: u8 = 0x87;

const PASSWORD: &str = "basic:joe:open sesame";

/// The nodes sign their own tokens.
async fn cluster() -> [Server; 3] {
    announce("make the store demand credentials");
    let nodes: [Server; 3] = nodes(&format!("{TOKENS} --mqtt brokerClientTokenRole=admin")).await;
    create_user(&nodes[0]).await;
    wait(SECOND).await;
    nodes
}

async fn create_user(server: &Server) {
    server.put("users/joe?namespace=public/default", json!({"password": "open sesame"})).await;
}

fn login(secret: &str) -> Login {
    Login::clean("").with_password(secret.to_owned())
}

async fn code(server: &Server, secret: &str) -> u8 {
    Device::try_connect(server.host(), login(secret)).await.code
}

async fn expect_revocation(device: &mut Device, since: Instant) {
    assert_eq!(device.expect(DISCONNECT).await[0], NOT_AUTHORIZED);
    assert!(since.elapsed() < 5 * SECOND, "{:?}", since.elapsed());
}

#[test]
fn a_revocation_reaches_a_node_that_was_stopped_or_cut_off() {
    script(async || {
        let [first, cut_off, stopped] = cluster().await;
        let secrets = [PASSWORD.to_owned(), token("a"), token("b")];
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::STORE_OUTAGE);
        announce_fault(warnings::TAKEOVER);
        stopped.stop().await;
        let mut open = Vec::new();
        for secret in &secrets {
            open.push([first.mqtt(login(secret)).await, cut_off.mqtt(login(secret)).await]);
        }
        cut_off.cut_from_store();
        // A deletion would wait for the MQTT sessions that the second node has inherited and cannot open.
        first.delete("users/joe/passwords/1").await;
        first.post("revocations", json!({"token": secrets[1]})).await;
        first.post("revocations/b", ()).await;
        let revoked = Instant::now();
        for [device, _] in &mut open {
            expect_revocation(device, revoked).await;
        }
        cut_off.resume();
        let resumed = Instant::now();
        for [_, device] in &mut open {
            expect_revocation(device, resumed).await;
        }
        stopped.start().await;
        for node in [&stopped, &cut_off, &first] {
            for secret in &secrets {
                assert_eq!(code(node, secret).await, BAD_CREDENTIALS);
            }
            assert_eq!(code(node, &expiring_token("a", HOUR)).await, 0);
        }
    });
}

#[test]
fn the_sessions_of_a_user_end_with_it_wherever_they_are() {
    let faults: [fn(&Server); 3] = [|_| {}, Server::kill, Server::freeze];
    for fault in faults {
        script(async move || {
            let [first, second, absent] = cluster().await;
            let lasting = |id: &String| Login::lasting(id).with_password(PASSWORD.to_owned());
            // The first half stays connected, mostly to another node than the owner of its partition.
            let ids = numbers(0..24);
            let mut devices = Vec::new();
            for (id, node) in ids.iter().zip([&first, &second, &absent].into_iter().cycle()) {
                devices.push(node.mqtt(lasting(id)).await);
            }
            devices.truncate(12);
            wait(SECOND).await;
            announce_fault(warnings::ABSENT_NODE);
            announce_fault(warnings::TAKEOVER);
            fault(&absent);
            until(async || [204, 404].contains(&first.call("DELETE", "users/joe", ()).await.0)).await;
            create_user(&first).await;
            for id in &ids {
                assert!(!first.mqtt(lasting(id)).await.has_resumed, "{id}");
            }
            if absent.node().process().is_alive() {
                absent.kill();
            }
        });
    }
}

#[test]
fn a_node_whose_session_has_expired_reads_the_users_again() {
    script(async || {
        let [first, _, cut_off] = cluster().await;
        assert_eq!(code(&cut_off, PASSWORD).await, 0);
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::STORE_OUTAGE);
        announce_fault(warnings::TAKEOVER);
        cut_off.cut_from_store();
        wait(10 * SECOND).await;
        first.post("users/joe/passwords", json!({"password": "another one"})).await;
        first.delete("users/joe/passwords/1").await;
        cut_off.resume();
        wait(5 * SECOND).await;
        assert_eq!(code(&cut_off, PASSWORD).await, BAD_CREDENTIALS);
        assert_eq!(code(&cut_off, "basic:joe:another one").await, 0);
    });
}

#[test]
fn a_node_that_returns_gives_a_deleted_user_none_of_the_rights_of_its_successor() {
    const TOPICS: &str = "namespaces/public/later/topics";
    for is_frozen in [true, false] {
        script(async move || {
            delay_watches();
            let [first, _, absent] = cluster().await;
            announce_fault(warnings::ABSENT_NODE);
            announce_fault(warnings::STORE_OUTAGE);
            announce_fault(warnings::TAKEOVER);
            let mut device = absent.mqtt(login(PASSWORD)).await;
            // The watch stays late, so that the node reads the new rights while it still has the old password.
            absent.node().machine().store.set_watch_lag(MINUTE);
            if is_frozen {
                absent.freeze();
                device.send(&Message::new("persistent://public/later/t", "of the deleted user")).await;
            } else {
                absent.cut_from_store();
            }
            until(async || [204, 404].contains(&first.call("DELETE", "users/joe", ()).await.0)).await;
            first.put("namespaces/public/later", ()).await;
            first.put("users/joe?namespace=public/later", json!({"password": "of the successor"})).await;
            assert_eq!(first.status_with("joe:of the successor", TOPICS).await, Some(200));
            absent.resume();
            let ask = async |tenths: u32| {
                wait(tenths * SECOND / 10).await;
                absent.status_with("joe:open sesame", TOPICS).await
            };
            let statuses = join_all((0..50).map(ask)).await;
            assert!(!statuses.contains(&Some(200)), "{statuses:?}");
            absent.node().machine().store.set_watch_lag(Duration::ZERO);
            until(async || absent.status_with("joe:of the successor", TOPICS).await == Some(200)).await;
            assert_eq!(first.get(TOPICS).await, json!([]));
        });
    }
}

#[test]
fn a_password_has_its_rights_while_the_store_is_away() {
    script(async || {
        let all = cluster().await;
        all[0].put(&topic("t/partitions"), 1).await;
        wait(2 * metadata::LEASE).await;
        announce_fault(warnings::STORE_OUTAGE);
        all.iter().for_each(Server::cut_from_store);
        wait(2 * metadata::LEASE).await;
        for node in &all {
            let status = node.status_with("joe:open sesame", &topic("t/partitions?checkAllowAutoCreation=true")).await;
            assert_eq!(status, Some(200));
        }
        all.iter().for_each(Server::resume);
        announce_the_final_stop();
    });
}

#[test]
fn a_kafka_client_logs_in_with_any_user_name_while_the_store_is_away() {
    script(async || {
        announce("make the store demand credentials");
        let all: [Server; 3] = nodes(&format!("{TOKENS} --kafka brokerClientTokenRole=admin")).await;
        wait(2 * metadata::LEASE).await;
        announce_fault(warnings::STORE_OUTAGE);
        all.iter().for_each(Server::cut_from_store);
        wait(2 * metadata::LEASE).await;
        let began = Instant::now();
        for (node, user) in all.iter().zip(["public", "public/default", "no-tenant"]) {
            node.kafka().await.log_in(user, &token("a")).await;
        }
        assert!(began.elapsed() < 5 * SECOND, "{:?}", began.elapsed());
        all.iter().for_each(Server::resume);
        announce_the_final_stop();
    });
}

#[test]
fn a_revocation_spares_renewed_connections_and_publishes_no_will() {
    script(async || {
        let server = standalone(&format!("{TOKENS} --mqtt")).await;
        create_user(&server).await;
        let old = expiring_token("joe", HOUR);
        let new = token("joe");
        let mut leaked = server.mqtt(login(&old).with_will("last")).await;
        let mut renewed = server.mqtt(Login { token: Some(old.clone()), ..Login::clean("") }).await;
        renewed.subscribe("last").await;
        renewed.authenticate_again(&new).await;
        assert_eq!(renewed.expect(AUTH).await[0], 0);

        server.post("revocations", json!({"token": old})).await;
        expect_revocation(&mut leaked, Instant::now()).await;
        // Padding changes the text of a token, but not its signature.
        assert_eq!(code(&server, &format!("{new}=")).await, 0);
        assert_eq!(code(&server, &format!("{old}=")).await, BAD_CREDENTIALS);
        wait(10 * SECOND).await;
        renewed.expect_nothing().await;

        announce("its credentials are refused until it is deleted");
        server.store().put("/hulse/revocations-1/role-joe", "corrupt".into(), Expected::Any).await.unwrap();
        expect_revocation(&mut renewed, Instant::now()).await;
        server.delete("revocations/joe").await;
        assert_eq!(code(&server, &new).await, 0);
    });
}
