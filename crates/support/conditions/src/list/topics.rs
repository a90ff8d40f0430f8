//! The conditions of topics, subscriptions, Kafka's groups and tenants.

use super::*;

const GIB: f64 = (1u64 << 30) as f64;

const AT_QUOTA: &str = "At the quota, producers are blocked or refused, or unread messages are dropped, as its policy \
    says.";
const DRAIN: &str = "Find the slowest subscription with `hulse lag` and drain it, or raise the quota.";

conditions! {
    // Pulsar's metric counts a batch as one, but has all subscriptions. The queries for backlogs look back five minutes,
    // because no broker reports a topic while its owner restarts.
    BACKLOG = Condition {
        name: "HulseBacklogHigh",
        summary: "{subscription} on {topic} is {value} messages behind",
        description: "A subscription is more than {limit} messages behind.",
        warning: above(5000.0, HOUR),
        critical: above(100_000.0, HOUR),
        effect: "Its consumers are absent, stuck or too slow. Delayed messages do not count.",
        cure: "Check them with `hulse lag` and `hulse admin topics stats`. Start or add consumers, or delete the \
            subscription if nobody needs it.",
        details: Some("operating/troubleshooting.md#a-subscription-is-stuck"),
        query: Some(
            r#"max by (cluster, namespace, topic, subscription) (last_over_time(pulsar_subscription_back_log_no_delayed[5m])
            or last_over_time(hulse_condition{condition="HulseBacklogHigh"}[5m])) > LIMIT"#,
        ),
        ..SERVER
    };

    // Not `pulsar_storage_size`, which includes the messages that retention keeps on purpose.
    BACKLOG_SIZE = Condition {
        name: "HulseBacklogSizeHigh",
        summary: "the backlog of {topic} takes {value}",
        description: "The backlog of a topic takes more than {limit}.",
        unit: Unit::Bytes,
        warning: above(5.0 * GIB, HOUR),
        critical: above(20.0 * GIB, HOUR),
        effect: "This space cannot be freed until every subscription has acknowledged the messages.",
        cure: "Find the slowest one with `hulse lag`, and drain or delete it. A backlog quota or a TTL bounds the \
            growth.",
        query: Some("max by (cluster, namespace, topic) (last_over_time(pulsar_storage_backlog_size[5m])) > LIMIT"),
        ..SERVER
    };

    // Without a quota, both the limit and the age can be -1.
    TIME_QUOTA = Condition {
        name: "HulseBacklogNearTimeQuota",
        summary: "the backlog of {topic} is at {value} of its time quota",
        description: "The age of a topic's backlog is more than {limit} of its time quota.",
        unit: Unit::Share,
        warning: above(0.5, 10 * MINUTE),
        critical: above(0.8, 10 * MINUTE),
        effect: AT_QUOTA,
        cure: DRAIN,
        query: Some(
            "max by (cluster, namespace, topic)
            (last_over_time(pulsar_storage_backlog_age_seconds[5m])
            / (last_over_time(pulsar_storage_backlog_quota_limit_time[5m]) > 0)) > LIMIT",
        ),
        ..SERVER
    };

    SIZE_QUOTA = Condition {
        name: "HulseBacklogNearSizeQuota",
        summary: "the backlog of {topic} is at {value} of its size quota",
        description: "The backlog of a topic takes more than {limit} of its size quota.",
        unit: Unit::Share,
        warning: above(0.5, 10 * MINUTE),
        critical: above(0.8, 10 * MINUTE),
        effect: AT_QUOTA,
        cure: DRAIN,
        query: Some(
            "max by (cluster, namespace, topic)
            (last_over_time(pulsar_storage_backlog_size[5m])
            / (last_over_time(pulsar_storage_backlog_quota_limit[5m]) > 0)) > LIMIT",
        ),
        ..SERVER
    };

    // The limits are not exported. These are the defaults of `maxUnackedMessagesPerConsumer` and `…PerSubscription`.
    UNACKED = Condition {
        name: "HulseUnackedMessagesHigh",
        summary: "{subscription} on {topic} is at {value} of the default limit of unacknowledged messages",
        description: "The unacknowledged messages of a subscription are at more than {limit} of the default limit.",
        unit: Unit::Share,
        warning: above(0.5, MINUTE),
        critical: above(0.9, MINUTE),
        effect: "Consumers receive messages and do not acknowledge them. Delivery stops at the limit.",
        cure: "Find the consumer with `hulse admin topics stats`, and make it acknowledge every message, positively or \
            negatively.",
        query: Some(
            "max by (cluster, namespace, topic, subscription)
            (pulsar_subscription_unacked_messages / clamp(pulsar_subscription_consumers_count * 50000, 50000, 200000)) > LIMIT",
        ),
        ..SERVER
    };

    BLOCKED = Condition {
        name: "HulseSubscriptionBlocked",
        summary: "delivery to {subscription} on {topic} has stopped",
        description: "Delivery to a subscription has stopped.",
        critical: after(MINUTE),
        effect: "The subscription has reached its limit of unacknowledged messages.",
        cure: "Fix or restart the consumers that do not acknowledge, or raise `maxUnackedMessagesPerSubscription`.",
        details: Some("operating/troubleshooting.md#a-subscription-is-stuck"),
        query: Some(
            "max by (cluster, namespace, topic, subscription) (pulsar_subscription_blocked_on_unacked_messages) == 1",
        ),
        ..SERVER
    };

    REDELIVERY = Condition {
        name: "HulseRedeliveryHigh",
        summary: "{value} of the deliveries to {subscription} on {topic} are redeliveries",
        description: "More than {limit} of the deliveries to a subscription are redeliveries.",
        unit: Unit::Share,
        warning: above(0.05, 10 * MINUTE),
        critical: above(0.25, 10 * MINUTE),
        effect: "Consumers reject messages or exceed their acknowledgement timeout.",
        cure: "Read their logs. Raise the timeout, or set a dead letter policy for messages that always fail.",
        query: Some(
            "max by (cluster, namespace, topic, subscription)
            (pulsar_subscription_msg_rate_redeliver / (pulsar_subscription_msg_rate_out >= 100 / 60)) > LIMIT",
        ),
        ..SERVER
    };

    DEAD_LETTERS_UNREAD = Condition {
        name: "HulseDeadLettersUnread",
        summary: "{topic} has {value} entries of dead letters that nobody reads",
        description: "A topic has dead letters that nobody reads.",
        warning: above(0.0, 10 * MINUTE),
        effect: "Consumers have given up on these messages. Without a subscription, they are deleted after \
            `deadLetterRetentionDays`.",
        cure: "Look at them with `hulse admin messages dead-letters`. Then replay or consume them, with a subscription \
            at the earliest position, or delete the topic.",
        details: Some("start/differences.md#inactive-topics-and-dead-letters"),
        ..SERVER
    };

    DELAYS_EXCEED_TTL = Condition {
        name: "HulseDelaysExceedTtl",
        summary: "{topic} has a message that is delayed by {value}, which is longer than its TTL",
        description: "A topic has a message whose delay is longer than the topic's TTL.",
        unit: Unit::Seconds,
        warning: above(0.0, MINUTE),
        effect: "Such messages expire before they are due, and are never delivered.",
        cure: "Raise the TTL above the longest delay, or remove it.",
        details: Some("messaging/delayed.md#delays-and-the-ttl"),
        ..SERVER
    };

    KAFKA_LAG = Condition {
        name: "HulseKafkaLagHigh",
        summary: "the Kafka group {group} on {topic} is {value} records behind",
        description: "A Kafka group is more than {limit} records behind on a topic.",
        warning: above(5000.0, HOUR),
        critical: above(100_000.0, HOUR),
        effect: "Retention deletes records whether the group has read them or not.",
        cure: "`hulse admin kafka describe-group` shows its members and partitions. Add consumers, or delete the group \
            if nobody needs it.",
        query: Some("max by (cluster, tenant, group, topic) (kop_server_GROUP_LAG) > LIMIT"),
        ..ON_REQUEST
    };

    KAFKA_STALL = Condition {
        name: "HulseKafkaGroupStalled",
        summary: "the Kafka group {group} stands still on {topic}, at a record that is {value} old",
        description: "A Kafka group stands still at a record that is more than {limit} old.",
        unit: Unit::Seconds,
        warning: above(300.0, 10 * MINUTE),
        effect: "Its lag grows until the cause is removed.",
        cure: "Its page in the console explains the reason, and names the partition and the member or transaction.",
        details: Some("operating/console.md#why-a-subscription-stands-still"),
        query: Some("max by (cluster, tenant, group, topic, reason) (hulse_kafka_group_stalled_seconds) > LIMIT"),
        query_summary: Some("the Kafka group {group} stands still on {topic}: {reason}"),
        ..ON_REQUEST
    };

    TENANT_LIMIT = Condition {
        name: "HulseTenantNearLimit",
        summary: "tenant {tenant} is at {value} of its limit {resource}",
        description: "A tenant uses more than {limit} of its limit on storage, connections or topics.",
        unit: Unit::Share,
        warning: above(0.8, 10 * MINUTE),
        critical: above(0.99, MINUTE),
        effect: "At the limit, its producers, new connections or new topics are refused.",
        cure: "Have the tenant consume or delete, or raise the limit with `hulse admin tenants set-limits`.",
        details: Some("operating/tenant-limits.md"),
        query: Some(
            r#"max by (cluster, tenant, resource)
            (hulse_tenant_usage{resource=~"storageBytes|connections|topics"} / (hulse_tenant_limit > 0)) > LIMIT"#,
        ),
        ..SERVER
    };

    TENANT_RATE = Condition {
        name: "HulseTenantRateLimited",
        summary: "the clients of tenant {tenant} wait for its limit {resource}",
        description: "The clients of a tenant wait for one of its rate limits.",
        warning: after(15 * MINUTE),
        effect: "Its producers or consumers fall behind.",
        cure: "Find the busiest topics in the console, or raise the limit with `hulse admin tenants set-limits`.",
        details: Some("operating/tenant-limits.md"),
        query: Some(r#"max by (cluster, tenant, resource) (hulse_tenant_limit_reached{resource=~".*Rate.*"}) > 0"#),
        ..SERVER
    };

    TENANT_BUFFER = Condition {
        name: "HulseTenantWaitsForBuffer",
        summary: "the publishers of tenant {tenant} wait for the publish buffer",
        description: "The publishers of a tenant wait for the publish buffer more than {limit} of the time.",
        unit: Unit::Share,
        warning: above(0.9, 10 * MINUTE),
        effect: "A backlog quota, a rate limit or a lack of bookies blocks one of its topics, or it publishes faster \
            than the disks write.",
        cure: "`hulse admin tenants usage` shows its limits, and the other open conditions name the topic.",
        details: Some("operating/tenant-limits.md"),
        query: Some(
            r#"max by (cluster, tenant) (rate(hulse_publish_buffer_wait_seconds_total{tenant!=""}[5m])) > LIMIT"#,
        ),
        ..ON_REQUEST
    };
}
