//! Tests of one timer or fault each, written with [`script`](super::script). The modules are named after the clients,
//! or after a promise that holds for all of them.

mod amqp;
mod caps;
mod kafka;
mod machines;
mod mqtt;
mod mqtt_backlogs;
mod mqtt_fleets;
mod neighbours;
mod old_data;
mod pulsar;
mod rates;
mod reclaiming;
mod rocketmq;
mod upkeep;
mod year;
