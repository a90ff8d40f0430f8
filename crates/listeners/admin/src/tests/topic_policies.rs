//! Topic-level policies.

use broker::BrokerConfig;

use super::fixture::with_fixture;
use crate::Settings;

#[test]
fn each_policy_is_set_read_and_removed() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {p}/one => 204
            GET {t}/retention => 200
            GET {t}/retention?applied=true => 200 {"retentionSizeInMB":0,"retentionTimeInMinutes":0}
            POST {t}/retention {"retentionTimeInMinutes":5,"retentionSizeInMB":10} => 204
            GET {t}/retention => 200 {"retentionSizeInMB":10,"retentionTimeInMinutes":5}
            POST {t}/retention {"retentionTimeInMinutes":5} => 400
            POST {t}/backlogQuota {"limitSize":1024,"limitTime":-1,"policy":"producer_exception"} => 204
            POST {t}/backlogQuota {"limitSize":104857600,"policy":"producer_exception"} => 412 reason: Backlog Quota exceeds configured retention quota for topic. Please increase retention quota and retry
            POST {t}/backlogQuota?backlogQuotaType=message_age {"limitSize":-1,"limitTime":60,"policy":"producer_exception"} => 204
            POST {t}/retention {"retentionTimeInMinutes":1,"retentionSizeInMB":10} => 412 reason: Retention Quota must exceed configured backlog quota for topic. Please increase retention quota and retry
            DELETE {t}/backlogQuota?backlogQuotaType=message_age => 204
            GET {t}/backlogQuotaMap => 200 {"destination_storage":{"limit":1024,"limitSize":1024,"limitTime":-1,"policy":"producer_exception"}}
            DELETE {t}/backlogQuota => 204
            GET {t}/backlogQuotaMap => 200 {}
            GET {t}/backlogQuotaMap?applied=true => 200 {"destination_storage":{"limit":-1,"limitSize":-1,"limitTime":-1,"policy":"producer_request_hold"},"message_age":{"limit":-1,"limitSize":-1,"limitTime":-1,"policy":"producer_request_hold"}}
            POST /admin/v2/namespaces/public/default/backlogQuota {"limitSize":9,"limitTime":-1,"policy":"producer_exception"} => 204
            GET {t}/backlogQuotaMap?applied=true => 200 {"destination_storage":{"limit":9,"limitSize":9,"limitTime":-1,"policy":"producer_exception"}}
            POST {t}/backlogQuota?backlogQuotaType=message_age {"limitSize":-1,"limitTime":60,"policy":"producer_exception"} => 204
            GET {t}/backlogQuotaMap?applied=true => 200 {"message_age":{"limit":-1,"limitSize":-1,"limitTime":60,"policy":"producer_exception"}}
            DELETE {t}/backlogQuota?backlogQuotaType=message_age => 204
            DELETE /admin/v2/namespaces/public/default/backlogQuota => 204
            DELETE {t}/retention => 204
            GET {t}/retention => 200

            POST {t}/messageTTL?messageTTL=60 => 204
            GET {t}/messageTTL => 200 60
            POST {t}/messageTTL?messageTTL=-1 => 412 reason: Invalid value for message TTL
            DELETE {t}/messageTTL => 204
            GET {t}/messageTTL?applied=true => 200 0

            POST {t}/maxProducers 3 => 204
            GET {t}/maxProducers => 200 3
            GET {t}/maxProducers?isGlobal=true => 200
            GET {t}/maxProducers?isGlobal=true&applied=true => 200 0
            POST {t}/maxProducers?isGlobal=true 7 => 204
            GET {t}/maxProducers?isGlobal=true => 200 7
            GET {t}/maxProducers => 200 3
            POST {t}/maxProducers -1 => 412 reason: maxProducers must be 0 or more
            DELETE {t}/maxProducers => 204
            GET {t}/maxProducers => 200
            POST {t}/maxConsumers 2 => 204
            GET {t}/maxConsumers?applied=true => 200 2
            GET {t}/maxConsumersPerSubscription => 204
            POST {t}/maxConsumersPerSubscription 1 => 204
            GET {t}/maxConsumersPerSubscription => 200 1
            POST {t}/maxSubscriptionsPerTopic 1 => 204
            PUT {t}/subscription/a => 204
            PUT {t}/subscription/b => 409
            GET {t}/maxUnackedMessagesOnConsumer?applied=true => 200 50000
            POST {t}/maxUnackedMessagesOnConsumer 5 => 204
            GET {t}/maxUnackedMessagesOnConsumer => 200 5
            POST {t}/maxUnackedMessagesOnSubscription 6 => 204
            GET {t}/maxMessageSize => 204
            POST {t}/maxMessageSize 1000 => 204
            GET {t}/maxMessageSize => 200 1000
            POST {t}/maxMessageSize 100000000 => 412

            GET {t}/delayedDelivery => 200
            GET {t}/delayedDelivery?applied=true => 200 {"active":true,"maxDeliveryDelayInMillis":0,"tickTime":1000}
            POST {t}/delayedDelivery {"active":true,"tickTime":2000} => 204
            GET {t}/delayedDelivery => 200 {"active":true,"maxDeliveryDelayInMillis":0,"tickTime":2000}
            POST {t}/delayedDelivery {"active":true,"tickTime":2000,"maxDeliveryDelayInMillis":5} => 204
            DELETE {t}/delayedDelivery => 204
            GET {t}/delayedDelivery => 200

            POST {t}/deduplicationEnabled true => 204
            GET {t}/deduplicationEnabled => 200 true
            POST {t}/deduplicationSnapshotInterval 10 => 204
            GET {t}/deduplicationSnapshotInterval => 200 10
            POST {t}/inactiveTopicPolicies {"inactiveTopicDeleteMode":"delete_when_no_subscriptions","maxInactiveDurationSeconds":9,"deleteWhileInactive":false} => 204
            GET {t}/inactiveTopicPolicies => 200 {"deleteWhileInactive":false,"inactiveTopicDeleteMode":"delete_when_no_subscriptions","maxInactiveDurationSeconds":9}
            POST {t}/persistence {"bookkeeperEnsemble":1,"bookkeeperWriteQuorum":1,"bookkeeperAckQuorum":1,"managedLedgerMaxMarkDeleteRate":2.0} => 204
            GET {t}/persistence => 200
            POST {t}/autoSubscriptionCreation {"allowAutoSubscriptionCreation":false} => 204
            GET {t}/autoSubscriptionCreation => 200 {"allowAutoSubscriptionCreation":false}
            GET {t}/subscriptionTypesEnabled => 200 []
            POST {t}/subscriptionTypesEnabled ["Shared"] => 204
            GET {t}/subscriptionTypesEnabled => 200 ["Shared"]
            DELETE {t}/subscriptionTypesEnabled => 204
            GET {t}/subscriptionTypesEnabled => 200 []
            PUT {t}/schemaCompatibilityStrategy "BACKWARD" => 204
            GET {t}/schemaCompatibilityStrategy => 200 "BACKWARD"
            DELETE {t}/schemaCompatibilityStrategy => 204
            GET {t}/schemaCompatibilityStrategy?applied=true => 200 "FULL"
            POST {t}/schemaValidationEnforced true => 204
            GET {t}/schemaValidationEnforced => 200 true
            DELETE {t}/schemaValidationEnforced => 405
            POST {t}/replication ["standalone"] => 204
            GET {t}/replication => 200 ["standalone"]
            POST {t}/replication ["elsewhere"] => 403 reason: Invalid cluster id: elsewhere
            POST {t}/dispatchRate {"dispatchThrottlingRateInMsg":5,"ratePeriodInSecond":1} => 204
            GET {t}/dispatchRate => 200
            POST {t}/subscriptionDispatchRate {"dispatchThrottlingRateInMsg":5} => 204
            GET {t}/publishRate => 204
            POST {t}/publishRate {"publishThrottlingRateInMsg":5} => 204
            GET {t}/publishRate => 200 {"publishThrottlingRateInByte":-1,"publishThrottlingRateInMsg":5}
            POST {t}/subscribeRate {"subscribeThrottlingRatePerConsumer":5} => 204
            DELETE {t}/subscribeRate => 204
            POST {t}/compactionThreshold 1000 => 204
            POST {t}/entryFilters {"entryFilterNames":"f"} => 400 reason: Entry filter 'f' not found
        "#;
        let table = table.replace("{t}", "{p}/one");
        fixture.check(&table.replace("{p}", "/admin/v2/persistent/public/default")).await;
        let removed = fixture.request("GET /admin/v2/persistent/public/default/one/retention").await;
        assert_eq!(removed, (200, String::new()));
    });
}

#[test]
fn rate_offload_and_partitioned_topic_policies() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        fixture.check("PUT /admin/v2/persistent/public/default/one => 204").await;
        let table = r#"
            POST {t}/one/dispatcherPauseOnAckStatePersistent => 204
            GET {t}/one/dispatcherPauseOnAckStatePersistent => 200 true
            DELETE {t}/one/dispatcherPauseOnAckStatePersistent => 204
            GET {t}/one/dispatcherPauseOnAckStatePersistent?applied=true => 200 false
            GET {t}/one/dispatcherPauseOnAckStatePersistent => 200 false
            GET {t}/one/s/dispatchRate => 200
            GET {t}/one/s/dispatchRate?applied=true => 200 {"dispatchThrottlingRateInByte":0,"dispatchThrottlingRateInMsg":0,"ratePeriodInSecond":1,"relativeToPublishRate":false}
            POST {t}/one/s/dispatchRate {"dispatchThrottlingRateInMsg":5,"ratePeriodInSecond":1} => 204
            GET {t}/one/s/dispatchRate => 200 {"dispatchThrottlingRateInByte":0,"dispatchThrottlingRateInMsg":5,"ratePeriodInSecond":1,"relativeToPublishRate":false}
            DELETE {t}/one/s/dispatchRate => 204
            GET {t}/one/s/dispatchRate => 200
            POST {t}/one/dispatchRate {"dispatchThrottlingRateInByte":5} => 204
            GET {t}/one/dispatchRate => 200 {"dispatchThrottlingRateInByte":5,"dispatchThrottlingRateInMsg":0,"ratePeriodInSecond":0,"relativeToPublishRate":false}
            POST {t}/one/publishRate {"publishThrottlingRateInMsg":7} => 204
            GET {t}/one/publishRate => 200 {"publishThrottlingRateInByte":-1,"publishThrottlingRateInMsg":7}
            POST {t}/one/subscribeRate {"subscribeThrottlingRatePerConsumer":7} => 204
            GET {t}/one/subscribeRate => 200 {"ratePeriodInSecond":30,"subscribeThrottlingRatePerConsumer":7}
            POST {t}/one/compactionThreshold 100 => 204
            GET {t}/one/compactionThreshold => 200 100
            POST {t}/one/offloadPolicies {"managedLedgerOffloadDriver":"aws-s3","managedLedgerOffloadMaxThreads":4,"ofNobody":1} => 204
            GET {t}/one/offloadPolicies => 200 {"managedLedgerOffloadDriver":"aws-s3","managedLedgerOffloadMaxThreads":4}
            POST {t}/one/offloadPolicies {"managedLedgerOffloadThresholdInBytes":"many"} => 400
            POST {t}/one/offloadPolicies {"managedLedgerOffloadThresholdInBytes":9,"managedLedgerOffloadMaxThreads":4,"ofNobody":1} => 204
            GET {t}/one/offloadPolicies => 200 {"managedLedgerOffloadMaxThreads":4,"managedLedgerOffloadThresholdInBytes":9}
            GET {t}/none/maxProducers => 404 reason: Topic persistent://public/default/none not found
            POST {t}/none/maxProducers 1 => 404
            PUT {t}/parts/partitions 2 => 204
            POST {t}/parts/maxProducers 1 => 204
            GET {t}/parts/maxProducers => 200 1
            GET {t}/parts-partition-0/maxProducers => 412 reason: Not allowed to set/get topic policy for a partition
        "#;
        fixture.check(&table.replace("{t}", "/admin/v2/persistent/public/default")).await;
    });
}

#[test]
fn topic_policies_can_be_disabled() {
    let config = BrokerConfig { topic_policies: false, ..BrokerConfig::default() };
    with_fixture(config, Settings::default(), async |fixture| {
        let table = r#"
            PUT {t}/one => 204
            GET {t}/one/retention => 405 reason: Topic level policies is disabled, to enable the topic level policy and retry.
            POST {t}/one/maxProducers 1 => 405
            DELETE {t}/one => 204
        "#;
        fixture.check(&table.replace("{t}", "/admin/v2/persistent/public/default")).await;
    });
}
