//! WebSocket sessions that are idle, slow or held delay no other tenant.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::buffer::check_is_prompt;
use super::*;
use crate::simulation::protocols::web_socket;

/// Opens a session of this kind on the topic of a tenant, unless the server refuses it.
async fn open(server: &Server, kind: &str, tenant: &str) -> Option<TcpStream> {
    web_socket::open(server, kind, &format!("{tenant}/ns/t")).await
}

/// Returns the next frame, which must be text.
async fn receive(socket: &mut TcpStream) -> Value {
    assert_eq!(socket.read_u8().await.unwrap(), 0x81, "the frame is no text");
    let bytes = match socket.read_u8().await.unwrap() {
        126 => socket.read_u16().await.unwrap().into(),
        127 => socket.read_u64().await.unwrap() as usize,
        short => short.into(),
    };
    let mut text = vec![0; bytes];
    socket.read_exact(&mut text).await.unwrap();
    serde_json::from_slice(&text).unwrap()
}

/// Sends a frame of more than 64 KiB, with a mask of zeros.
async fn publish(socket: &mut TcpStream, payload: &str) -> std::io::Result<()> {
    let text = json!({"payload": STANDARD.encode(payload)}).to_string();
    socket.write_all(&[&[0x81, 0xff], &(text.len() as u64).to_be_bytes()[..], &[0; 4], text.as_bytes()].concat()).await
}

#[test]
fn idle_web_sockets_leave_room_for_operators_and_other_tenants() {
    script(async || {
        let server = standalone("maxHttpServerConnections=32").await;
        for tenant in ["a", "b"] {
            Tenant::create(&server, tenant, Pulsar).await;
        }
        let mut sockets = Vec::new();
        for (tenant, total) in [("a", 27), ("b", 30)] {
            while let Some(socket) = open(&server, "reader", tenant).await {
                sockets.push(socket);
            }
            assert_eq!(sockets.len(), total);
        }
        for path in ["tenants", "brokers/health", "/metrics/"] {
            server.get(path).await;
        }
        drop(sockets);
        until(async || open(&server, "reader", "a").await.is_some()).await;
    });
}

#[test]
fn sessions_that_do_not_read_delay_no_other_and_get_their_messages_later() {
    script(async || {
        runtime::simulation::speed_up_network();
        let (server, mut stalled) = (standalone(SETTINGS).await, Vec::new());
        let texts = ['a', 'b'].map(|letter| format!("{letter}123456").repeat(250_000));
        for number in 0..6 {
            let tenant = Tenant::create(&server, &format!("stalled{number}"), Pulsar).await;
            stalled.push(open(&server, "reader", &tenant.name).await.unwrap());
            server.publish(&tenant.topic(), &texts).await;
        }
        let quiet = Tenant::create(&server, "quiet", Pulsar).await;
        let mut reader = open(&server, "reader", "quiet").await.unwrap();
        check_is_prompt(async {
            server.publish(&quiet.topic(), [&texts[0]]).await;
            receive(&mut reader).await;
        })
        .await;
        assert!(server.metric("hulse_spilled_bytes", &[]).await > 0.0);
        wait(12 * SECOND).await;
        let expected = texts.each_ref().map(|text| STANDARD.encode(text));
        for socket in &mut stalled {
            for payload in &expected {
                assert!(receive(socket).await["payload"] == **payload);
            }
        }
    });
}

#[test]
fn held_publishes_give_way_to_a_smaller_tenant() {
    script(async || {
        runtime::simulation::speed_up_network();
        announce("connection lost");
        let (server, text) = (standalone(SETTINGS).await, "x".repeat(700_000));
        let (mut tenants, mut held) = (Vec::new(), Vec::new());
        for number in 0..10 {
            let tenant = Tenant::create(&server, &format!("held{number}"), Pulsar).await;
            tenant.limit_bytes(&server, 100).await;
            server.publish(&tenant.topic(), ["x".repeat(10_000)]).await;
            held.push(open(&server, "producer", &tenant.name).await.unwrap());
            tenants.push(tenant);
        }
        for socket in &mut held {
            publish(socket, &text).await.unwrap();
        }
        Tenant::create(&server, "quiet", Pulsar).await;
        let mut producer = open(&server, "producer", "quiet").await.unwrap();
        check_is_prompt(async {
            publish(&mut producer, &text).await.unwrap();
            assert_eq!(receive(&mut producer).await["result"], "ok");
        })
        .await;
        for tenant in &tenants {
            tenant.lift(&server, Rate).await;
        }
    });
}
