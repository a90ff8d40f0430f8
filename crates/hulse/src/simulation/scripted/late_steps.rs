//! A step of a deletion that is delayed does not touch the next thing of that name.
//!
//! For each kind of deletion and each of its steps, a node is frozen before that step. Another node
//! finishes the deletion and creates a successor in the same way, so that the versions of their records coincide. Then
//! the first node goes on, and the successor must stay as it is.
//!
//! [`sweep`] is the driver, [`freezing`] says which steps there are, [`things`] has what can be deleted, and [`deletions`]
//! has the ways to delete it.

mod deletions;
mod freezing;
mod sweep;
mod things;

use self::deletions::Deletion;
use self::sweep::{Kind, Role};
use self::things::*;

const OWNER: &[Role] = &[Role::Owner];
const ANY_NODE: &[Role] = &[Role::Owner, Role::Caller, Role::Callee];

const INACTIVITY: &str = "brokerDeleteInactiveTopicsEnabled=true brokerDeleteInactiveTopicsFrequencySeconds=5
    brokerDeleteInactiveTopicsMaxInactiveDurationSeconds=10 brokerDeleteInactivePartitionedTopicMetadataEnabled=true";
const EXPIRY: &str = "subscriptionExpirationTimeMinutes=2 subscriptionExpiryCheckIntervalInMinutes=1";
const RETENTION: &str = "defaultRetentionTimeInMinutes=600 defaultRetentionSizeInMB=100";
const KAFKA: &str = "--kafka offsetsTopicNumPartitions=1";
const KAFKA_AND_MQTT: &str = "--kafka offsetsTopicNumPartitions=1 --mqtt mqttSessionLogPartitions=1";
const MQTT: &str = "--mqtt mqttSessionLogPartitions=1 mqttTopicMappings=d/#=fleet";

/// Defines each kind as a function, and as a long test of all its steps. The whole check runs only drawn steps.
macro_rules! kinds {
    ($($name:ident: $thing:expr, $deletion:ident, $roles:expr, $settings:expr;)*) => {
        $(fn $name() -> Kind {
            Kind { thing: &$thing, deletion: Deletion::$deletion, roles: $roles, settings: $settings }
        })*

        #[test]
        #[ignore = "long"]
        fn drawn_steps_spare_the_successors() {
            $($name().check_drawn_steps();)*
        }

        mod every_step_of {
            $(#[test]
            #[ignore = "long"]
            fn $name() {
                super::$name().check_every_step();
            })*
        }
    };
}

// A REST request about one topic is redirected to its owner, so no other node takes a step. Timers run at the owner.
kinds! {
    topic: Topic, Rest, OWNER, "";
    unread_topic: UnreadTopic, Rest, OWNER, RETENTION;
    topic_of_all_protocols: SharedTopic, Rest, OWNER, KAFKA_AND_MQTT;
    topic_of_a_queue: Queue::DeletedAsTopic, Rest, OWNER, "--amqp";
    partitioned_topic: PartitionedTopic, Rest, ANY_NODE, "";
    scalable_topic: ScalableTopic, Rest, ANY_NODE, "";
    subscription: Subscription, Rest, OWNER, "";
    partitioned_subscription: PartitionedSubscription, Rest, ANY_NODE, "";
    schema: Schema, Rest, OWNER, "";
    namespace: Namespace, Rest, ANY_NODE, "";
    tenant: Tenant, Rest, ANY_NODE, "";
    user: User, Rest, OWNER, "";
    unsubscribe: Subscription, Unsubscribe, OWNER, "";
    kafka_topic: KafkaTopic, DeleteTopics, ANY_NODE, KAFKA;
    kafka_group: KafkaGroup, DeleteGroups, OWNER, KAFKA;
    queue: Queue::Plain, QueueDelete, ANY_NODE, "--amqp";
    queue_with_other_readers: Queue::WithOtherReader, QueueDelete, ANY_NODE, "--amqp";
    queue_purge: Queue::Plain, QueuePurge, ANY_NODE, "--amqp";
    queue_auto_delete: Queue::AutoDelete, LastConsumer, ANY_NODE, "--amqp";
    queue_expiry: Queue::Expiring, Expiry, OWNER, "--amqp";
    queue_clean_up: Queue::Plain, Abandoned, &[Role::Owner, Role::Caller], "--amqp";
    exchange: Exchange, ExchangeDelete, OWNER, "--amqp";
    virtual_host: VirtualHost, Rest, ANY_NODE, "--amqp";
    session_clean_start: Session, CleanStart, ANY_NODE, MQTT;
    session_expiry: Session, SessionExpiry, OWNER, MQTT;
    inactive_topic: Topic, Inactivity, OWNER, INACTIVITY;
    inactive_partitioned_topic: PartitionedTopic, Inactivity, OWNER, INACTIVITY;
    subscription_expiry: Subscription, Expiry, OWNER, EXPIRY;
}

#[test]
fn a_late_step_spares_the_next_topic() {
    topic().check_steps(Role::Owner, &["put /managed-ledgers", "delete /schemas"]);
    unread_topic().check_steps(Role::Owner, &["delete /managed-ledgers"]);
    partitioned_topic().check_steps(Role::Caller, &["DELETE at", "delete /admin/partitioned-topics"]);
    kafka_topic().check_steps(Role::Owner, &["delete /schemas"]);
    inactive_topic().check_steps(Role::Owner, &["delete /schemas"]);
}

#[test]
fn a_late_step_spares_the_next_subscription_and_schema() {
    subscription().check_steps(Role::Owner, &["delete /managed-ledgers"]);
    schema().check_steps(Role::Owner, &["delete /schemas"]);
}

#[test]
fn a_late_step_spares_the_next_namespace_and_tenant() {
    namespace().check_steps(Role::Caller, &["DELETE at"]);
    tenant().check_steps(Role::Owner, &["put /managed-ledgers"]);
}

#[test]
fn a_late_step_spares_the_next_user() {
    user().check_steps(Role::Owner, &["put /kafka/scram", "put /admin/policies", "delete /kafka/scram"]);
}

#[test]
fn a_late_step_spares_the_next_queue_and_exchange() {
    queue().check_steps(Role::Caller, &["put /amqp", "DELETE at"]);
    queue_purge().check_steps(Role::Caller, &["call to port 8080 with NAME"]);
    exchange().check_steps(Role::Owner, &["delete /amqp/public%2Fdefault/x-NAME"]);
}
