//! Tests of one timer or fault each, written with [`script`](super::script). The modules are named after the clients,
//! or after a promise that holds for all of them.

mod amqp;
mod audit;
mod caps;
mod closed_topics;
mod conditions;
mod cut_off;
mod due_messages;
mod full_disks;
mod homes;
mod inactivity;
mod jobs;
mod kafka;
mod late_steps;
mod lifecycle;
mod machines;
mod mqtt;
mod mqtt_absences;
mod mqtt_backlogs;
mod mqtt_fleets;
mod mqtt_rule_changes;
mod neighbours;
mod old_data;
mod pulsar;
mod rates;
mod reclaiming;
mod remainders;
mod replicas;
mod rocketmq;
mod rocketmq_schedules;
mod stalled_consumers;
mod upgrades;
mod upkeep;
mod users;
mod write_cache;
mod year;
