//! Tests of one timer or fault each, written with [`script`](super::script). The modules are named after the clients.

mod amqp;
mod kafka;
mod machines;
mod mqtt;
mod mqtt_fleets;
mod pulsar;
mod rates;
mod rocketmq;
