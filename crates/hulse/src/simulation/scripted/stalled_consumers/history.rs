//! A random history in which the consumers of fifty tenants stall, or read slowly, with messages of 5 MiB.
//!
//! A seed draws the memory limit, and for each tenant the protocol, the pace and the moment at which it begins. The
//! consumer of one more tenant must get such a message within a second. Nobody is disconnected, and everything arrives.

use std::pin::pin;

use futures_util::FutureExt as _;
use futures_util::future::join;

use super::*;
use crate::simulation::protocols::amqp::{Channel, NO_ACK};
use crate::simulation::{draw, pause};

const TENANTS: usize = 50;

/// The largest message, less some room for its metadata.
const LARGE_BYTES: usize = (5 << 20) - 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Pulsar,
    Kafka,
    RocketMq,
    Amqp { flags: u8 },
    Mqtt { name: &'static str, receive_maximum: Option<u16> },
}

#[derive(Clone, Copy)]
enum Pace {
    Full,
    /// The consumer asks for its messages, and then reads nothing for this long.
    Stalled(Duration),
    /// It empties the buffer of its socket at this interval.
    Slow(Duration),
}

struct Tenant<'a> {
    server: &'a Server,
    name: String,
    protocol: Protocol,
    messages: Vec<&'a str>,
}

#[test]
fn slow_consumers_of_many_tenants_delay_no_other() {
    script_with_seeds(0..1, history);
}

async fn history() {
    runtime::simulation::speed_up_network();
    // Messages for consumers have 36 or 72 MiB.
    let limit = ["256M", "512M"][draw(0..2)];
    let server = standalone(&format!("--kafka --mqtt --amqp --rocketmq --memory-limit={limit}")).await;
    let text = text_of_length(LARGE_BYTES + TENANTS);
    let mut tenants = Vec::new();
    for number in 0..=TENANTS {
        tenants.push(Tenant::create(&server, format!("t{number}"), &text[number..][..LARGE_BYTES]).await);
    }
    let quiet = tenants.pop().unwrap();
    let spread_ms = draw(1..300);
    let slow = tenants.iter().map(async |tenant| {
        pause(0..spread_ms).await;
        let paces = [Pace::Stalled(draw(2..12) * SECOND), Pace::Slow(draw(5..100) * MILLISECOND)];
        tenant.consume(paces[draw(0..2)]).await;
    });
    let watching = async {
        pause(0..2 * spread_ms).await;
        let began = Instant::now();
        quiet.consume(Pace::Full).await;
        assert!(began.elapsed() < SECOND, "{:?} waited {:?} with {limit}", quiet.protocol, began.elapsed());
    };
    join(join_all(slow), watching).await;
}

impl<'a> Tenant<'a> {
    /// Returns a tenant whose messages wait for its consumer.
    async fn create(server: &'a Server, name: String, large: &'a str) -> Tenant<'a> {
        let amqp = Protocol::Amqp { flags: [0, NO_ACK][draw(0..2)] };
        let mqtt = Protocol::Mqtt { name: ["t", "#"][draw(0..2)], receive_maximum: [None, Some(1)][draw(0..2)] };
        let protocol = [Protocol::Pulsar, Protocol::Kafka, Protocol::RocketMq, amqp, mqtt][draw(0..5)];
        let mut tenant = Tenant { server, name, protocol, messages: vec![large, "last"] };
        let (name, topic) = (&tenant.name, tenant.topic());
        server.put(&format!("tenants/{name}"), json!({"allowedClusters": ["standalone"]})).await;
        server.put(&format!("namespaces/{name}/ns"), ()).await;
        server.put(&format!("persistent/{name}/ns/t/subscription/s0"), ()).await;
        match protocol {
            Protocol::Amqp { .. } => tenant.channel().await.declare("t", Value::Null).await,
            Protocol::Mqtt { name: filter, .. } => {
                let mut device = server.mqtt(Login::lasting(name)).await;
                device.subscribe(&format!("persistent://{name}/ns/{filter}")).await;
                device.disconnect().await;
                // This one can use up the Receive Maximum.
                tenant.messages.insert(0, "first");
            }
            Protocol::Pulsar | Protocol::Kafka | Protocol::RocketMq => {}
        }
        server.publish(&topic, &tenant.messages).await;
        tenant
    }

    fn topic(&self) -> String {
        format!("persistent://{}/ns/t", self.name)
    }

    async fn channel(&self) -> Channel {
        Channel::confirming(self.server.host(), &format!("{}/ns", self.name)).await
    }

    /// Each client panics if its connection ends.
    async fn consume(&self, pace: Pace) {
        let (server, name, count) = (self.server, &self.name, self.messages.len());
        let received = match self.protocol {
            Protocol::Pulsar => pace.run(payloads(&mut stalled_consumer(server, &self.topic(), 0).await, count)).await,
            Protocol::Kafka => {
                let mut records = pace.run(server.kafka().await.read(&format!("{name}/ns/t"), 0)).await;
                records.iter_mut().for_each(|record| record.replace_range(.."0=".len(), ""));
                records
            }
            Protocol::RocketMq => pace.run(server.rocketmq().await.bodies(&format!("{name}|ns%t"), 0, count)).await,
            Protocol::Amqp { flags } => {
                let mut channel = self.channel().await;
                channel.try_consume("t", flags, Value::Null).await.unwrap();
                pace.run(channel.bodies(count)).await
            }
            Protocol::Mqtt { receive_maximum, .. } => {
                let mut device = server.mqtt(Login { receive_maximum, ..Login::lasting(name) }).await;
                pace.run(device.take(count)).await
            }
        };
        assert!(received == self.messages, "{name} with {:?}", self.protocol);
    }
}

impl Pace {
    /// A client reads only while it is polled.
    async fn run<T>(self, receiving: impl Future<Output = T>) -> T {
        let mut receiving = pin!(receiving);
        loop {
            if let Some(received) = receiving.as_mut().now_or_never() {
                return received;
            }
            match self {
                Pace::Full => return receiving.await,
                Pace::Stalled(time) => {
                    wait(time).await;
                    return receiving.await;
                }
                Pace::Slow(interval) => wait(interval).await,
            }
        }
    }
}
