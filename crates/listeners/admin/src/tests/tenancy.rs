//! Clusters, tenants, namespaces and their policies. The expected responses are those of Pulsar 4.0.1.

use broker::BrokerConfig;

use super::fixture::with_fixture;
use crate::Settings;

#[test]
fn clusters() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            GET /admin/v2/clusters => 200 ["standalone"]
            GET /admin/v2/clusters/none => 404 reason: Cluster does not exist
            PUT /admin/v2/clusters/c1 {"serviceUrl":"http://c1:8080","brokerServiceUrl":"pulsar://c1:6650","other":1} => 200
            PUT /admin/v2/clusters/c1 {"serviceUrl":"http://c1:8080"} => 409 reason: Cluster already exists
            GET /admin/v2/clusters/c1 => 200 {"serviceUrl":"http://c1:8080","brokerServiceUrl":"pulsar://c1:6650","brokerClientTlsEnabled":false,"brokerClientTlsEnabledWithKeyStore":false,"tlsAllowInsecureConnection":false}
            PUT /admin/v2/clusters/c2 => 400 reason: cluster data is required
            PUT /admin/v2/clusters/bad$name {"serviceUrl":"http://c1:8080"} => 412 reason: Cluster name is not valid
            PUT /admin/v2/clusters/c3 {"serviceUrl":"c1:8080"} => 400 reason: Illegal service url, example: http://pulsar.example.com:8080
            PUT /admin/v2/clusters/c3 {"brokerServiceUrlTls":"http://a:1"} => 400 reason: Illegal broker service tls url, example: pulsar+ssl://pulsar.example.com:6651
            POST /admin/v2/clusters/c1 {"serviceUrl":"http://c1b:8080"} => 200
            GET /admin/v2/clusters/c1 => 200 {"serviceUrl":"http://c1b:8080",*
            POST /admin/v2/clusters/none {"serviceUrl":"http://c1b:8080"} => 404 reason: Cluster does not exist

            GET /admin/v2/clusters/c1/peers => 200
            POST /admin/v2/clusters/c1/peers ["standalone"] => 204
            GET /admin/v2/clusters/c1/peers => 200 ["standalone"]
            POST /admin/v2/clusters/c1/peers ["c1"] => 412 reason: c1 itself can't be part of peer-list
            POST /admin/v2/clusters/c1/peers ["none"] => 412 reason: Peer cluster none does not exist
            POST /admin/v2/clusters/none/peers ["c1"] => 404 reason: Cluster does not exist

            GET /admin/v2/clusters/c1/failureDomains => 200 {}
            GET /admin/v2/clusters/c1/failureDomains/d => 404 reason: Domain d for cluster c1 does not exist
            POST /admin/v2/clusters/c1/failureDomains/d {"brokers":["b"]} => 204
            GET /admin/v2/clusters/c1/namespaceIsolationPolicies => 404 reason: NamespaceIsolationPolicies for cluster c1 does not exist
            GET /admin/v2/clusters/none/namespaceIsolationPolicies => 404 reason: Cluster none does not exist.
            POST /admin/v2/clusters/c1/namespaceIsolationPolicies/p {} => 400

            DELETE /admin/v2/clusters/c1 => 204
            DELETE /admin/v2/clusters/c1 => 404 reason: Cluster does not exist
        "#;
        fixture.check(table).await;
    });
}

#[test]
fn tenants() {
    with_fixture(
        BrokerConfig { max_tenants: Some(4), ..BrokerConfig::default() },
        Settings::default(),
        async |fixture| {
            let table = r#"
            GET /admin/v2/tenants => 200 ["public","pulsar"]
            GET /admin/v2/tenants/ => 200 ["public","pulsar"]
            GET /admin/v2/tenants/public => 200 {"adminRoles":[],"allowedClusters":["standalone"]}
            GET /admin/v2/tenants/none => 404 reason: Tenant does not exist
            PUT /admin/v2/tenants/t1 => 412 reason: Clusters can not be empty
            PUT /admin/v2/tenants/t1 {"allowedClusters":["standalone",""]} => 412 reason: Clusters can not be empty
            PUT /admin/v2/tenants/t1 {"allowedClusters":["none"]} => 412 reason: Clusters do not exist
            PUT /admin/v2/tenants/t1 {"adminRoles":[" x"],"allowedClusters":["standalone"]} => 412 reason: AdminRoles contains whitespace in the beginning or end.
            PUT /admin/v2/tenants/t$1 {"allowedClusters":["standalone"]} => 412 reason: Tenant name is not valid
            PUT /admin/v2/tenants/t1 {"allowedClusters":"standalone"} => 400
            PUT /admin/v2/tenants/t1 {"allowedClusters": => 400
            PUT /admin/v2/tenants/t1 @text/plain {"allowedClusters":["standalone"]} => 415
            PUT /admin/v2/tenants/t1 {"allowedClusters":["standalone"],"other":1} => 204
            GET /admin/v2/tenants/t1 => 200 {"allowedClusters":["standalone"]}
            PUT /admin/v2/tenants/t1 {"allowedClusters":["standalone"]} => 409 reason: Tenant already exist
            POST /admin/v2/tenants/t1 {"adminRoles":["b"],"allowedClusters":["standalone"]} => 204
            GET /admin/v2/tenants/t1 => 200 {"adminRoles":["b"],"allowedClusters":["standalone"]}
            POST /admin/v2/tenants/none {"allowedClusters":["standalone"]} => 404 reason: Tenant none not found

            PUT /admin/v2/tenants/t2 {"allowedClusters":["global"]} => 204
            PUT /admin/v2/tenants/t3 {"allowedClusters":["standalone"]} => 412 reason: Exceed the maximum number of tenants

            PUT /admin/v2/namespaces/t1/n => 204
            DELETE /admin/v2/tenants/t1 => 409 reason: The tenant still has active namespaces
            DELETE /admin/v2/tenants/t1?force=true => 405 reason: Broker doesn't allow forced deletion of tenants
            DELETE /admin/v2/namespaces/t1/n => 204
            DELETE /admin/v2/tenants/t1?force=no => 204
            DELETE /admin/v2/tenants/t1 => 404 reason: Tenant doesn't exist
        "#;
            fixture.check(table).await;
        },
    );
}

#[test]
fn namespaces() {
    let config = BrokerConfig { max_namespaces_per_tenant: Some(4), ..BrokerConfig::default() };
    with_fixture(config, Settings::default(), async |fixture| {
        let table = r#"
            GET /admin/v2/namespaces/public => 200 ["public/default"]
            GET /admin/v2/namespaces/none => 404 reason: Tenant not found
            GET /admin/v2/namespaces/public/none => 404 reason: Namespace does not exist
            PUT /admin/v2/namespaces/none/n => 404 reason: Tenant does not exist
            PUT /admin/v2/namespaces/public/n$1 => 412 reason: Namespace name is not valid
            PUT /admin/v2/namespaces/public/default => 409 reason: Namespace already exists
            PUT /admin/v2/namespaces/public/n {"bundles => 400
            PUT /admin/v2/namespaces/public/n 5 => 400
            PUT /admin/v2/namespaces/public/n {"bundles":{"boundaries":["0x00000000","0x80000000"],"numBundles":1}} => 400 reason: Input bundles do not cover the whole hash range. first:0x00000000, last:0x80000000
            PUT /admin/v2/namespaces/public/n {"replication_clusters":["none"]} => 403 reason: Cluster [none] is not in the list of allowed clusters list for tenant [public]
            PUT /admin/v2/namespaces/public/n {"bundles":{"numBundles":3},"foo":"bar"} => 204
            GET /admin/v2/namespaces/public/n/bundles => 200 {"boundaries":["0x00000000","0x55555555","0xaaaaaaaa","0xffffffff"],"numBundles":3}
            PUT /admin/v2/namespaces/public/m {"bundles":{"numBundles":0},"max_producers_per_topic":3} => 204
            GET /admin/v2/namespaces/public/m/bundles => 200 {"boundaries":["0x00000000","0x40000000","0x80000000","0xc0000000","0xffffffff"],"numBundles":4}
            GET /admin/v2/namespaces/public/m/maxProducersPerTopic => 200 3
            PUT /admin/v2/namespaces/public/o => 204
            PUT /admin/v2/namespaces/public/p => 412 reason: Exceed the maximum number of namespace in tenant :public

            PUT /admin/v2/persistent/public/n/t => 204
            GET /admin/v2/namespaces/public/n/topics => 200 ["persistent://public/n/t"]
            GET /admin/v2/namespaces/public/n/topics?mode=wrong => 404
            GET /admin/v2/namespaces/public/none/topics => 404 reason: Namespace does not exist
            DELETE /admin/v2/namespaces/public/n => 409 reason: Cannot delete non empty namespace
            DELETE /admin/v2/namespaces/public/n?force=true => 405 reason: Broker doesn't allow forced deletion of namespaces
            DELETE /admin/v2/persistent/public/n/t => 204
            DELETE /admin/v2/namespaces/public/n => 204
            DELETE /admin/v2/namespaces/public/n => 404 reason: Namespace public/n does not exist.
            POST /admin/v2/namespaces/public/m/unsubscribe/pulsar.repl.x => 412 reason: Cannot unsubscribe a replication cursor
            POST /admin/v2/namespaces/public/none/clearBacklog => 204
        "#;
        fixture.check(table).await;
        // All policies are shown, with Pulsar's defaults for those that were never set.
        let (_, body) = fixture.request("GET /admin/v2/namespaces/public/m").await;
        let expected = r#"{"allowed_clusters":[],"auth_policies":{"destination_auth":{},"namespace_auth":{},
            "subscription_auth_roles":{}},"backlog_quota_map":{},"bundles":{"boundaries":["0x00000000","0x40000000",
            "0x80000000","0xc0000000","0xffffffff"],"numBundles":4},"clusterDispatchRate":{},"clusterSubscribeRate":{},
            "deleted":false,"encryption_required":false,"is_allow_auto_update_schema":true,
            "latency_stats_sample_rate":{},"max_producers_per_topic":3,"migrated":false,"offload_threshold":-1,
            "offload_threshold_in_seconds":-1,"properties":{},"publishMaxMessageRate":{},
            "replication_clusters":["standalone"],"replicatorDispatchRate":{},"schema_compatibility_strategy":"UNDEFINED",
            "schema_validation_enforced":false,"subscriptionDispatchRate":{},"subscription_auth_mode":"None",
            "subscription_types_enabled":[],"topicDispatchRate":{}}"#;
        let json = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
        assert_eq!(json(&body), json(expected));
    });
}

#[test]
fn forced_deletion_removes_all_contents_where_it_is_allowed() {
    let config = BrokerConfig {
        force_delete_namespace_allowed: true,
        force_delete_tenant_allowed: true,
        ..BrokerConfig::default()
    };
    with_fixture(config, Settings::default(), async |fixture| {
        let table = r#"
            PUT /admin/v2/tenants/t {"allowedClusters":["standalone"]} => 204
            PUT /admin/v2/namespaces/t/a => 204
            PUT /admin/v2/namespaces/t/b => 204
            PUT /admin/v2/persistent/t/a/one => 204
            PUT /admin/v2/persistent/t/a/parts/partitions 3 => 204
            PUT /admin/v2/persistent/t/b/two => 204
            DELETE /admin/v2/namespaces/t/a?force=true => 204
            GET /admin/v2/namespaces/t => 200 ["t/b"]
            DELETE /admin/v2/tenants/t?force=TRUE => 204
            GET /admin/v2/tenants/t => 404
            DELETE /admin/v2/tenants/t?force=true => 404 reason: Tenant doesn't exist
            DELETE /admin/v2/namespaces/t/a?force=true => 404 reason: Namespace t/a does not exist.
        "#;
        fixture.check(table).await;
    });
}

#[test]
fn policies() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            GET {n}/retention => 200
            POST {n}/retention {"retentionTimeInMinutes":10,"retentionSizeInMB":20} => 204
            GET {n}/retention => 200 {"retentionSizeInMB":20,"retentionTimeInMinutes":10}
            POST {n}/retention {"retentionTimeInMinutes":0,"retentionSizeInMB":20} => 400 reason: Invalid retention policy: Setting a single time or size limit to 0 is invalid when one of the limits has a non-zero value. Use the value of -1 instead of 0 to ignore a specific limit. To disable retention both limits must be set to 0.
            POST {n}/retention {"retentionTimeInMinutes":-2,"retentionSizeInMB":20} => 400 reason: Invalid retention policy: time limit must be >= -1
            POST {n}/retention {"retentionTimeInMinutes":"x"} => 400
            DELETE {n}/retention => 204
            GET {n}/retention => 200
            POST {none}/retention {"retentionTimeInMinutes":10,"retentionSizeInMB":20} => 404 reason: Namespace policies does not exist
            GET {none}/retention => 404 reason: Namespace does not exist

            POST {n}/persistence {"bookkeeperEnsemble":1,"bookkeeperWriteQuorum":1,"bookkeeperAckQuorum":1,"managedLedgerMaxMarkDeleteRate":2.0} => 204
            GET {n}/persistence => 200 {"bookkeeperAckQuorum":1,"bookkeeperEnsemble":1,"bookkeeperWriteQuorum":1,"managedLedgerMaxMarkDeleteRate":2.0}
            POST {n}/persistence {"bookkeeperEnsemble":1,"bookkeeperWriteQuorum":2,"bookkeeperAckQuorum":1} => 400 reason: Bookkeeper Ensemble (1) >= WriteQuorum (2) >= AckQuorum (1)
            POST {n}/persistence {"bookkeeperEnsemble":1,"bookkeeperWriteQuorum":0,"bookkeeperAckQuorum":1} => 400 reason: Bookkeeper-WriteQuorum must be <= 5 and > 0.
            POST {n}/persistence {} => 412 reason: 2 bookies are needed, but only 1 are writable
            POST {n}/persistence => 400 reason: persistence policies should not be null

            GET {n}/messageTTL => 200
            POST {n}/messageTTL 60 => 204
            GET {n}/messageTTL => 200 60
            POST {n}/messageTTL -1 => 412 reason: Invalid value for message TTL, message TTL must >= 0
            POST {n}/messageTTL 1.5 => 204
            GET {n}/messageTTL => 200 1
            DELETE {n}/messageTTL => 204

            GET {n}/deduplication => 200
            POST {n}/deduplication true => 204
            GET {n}/deduplication => 200 true
            POST {n}/deduplication "x" => 400
            DELETE {n}/deduplication => 204
            GET {n}/deduplication => 200
            POST {none}/deduplication true => 404 reason: Namespace does not exist
            GET {n}/deduplicationSnapshotInterval => 200
            POST {n}/deduplicationSnapshotInterval 60 => 204
            GET {n}/deduplicationSnapshotInterval => 200 60
            POST {n}/deduplicationSnapshotInterval -1 => 412 reason: interval must be greater than or equal to 0
            DELETE {n}/deduplicationSnapshotInterval => 405

            GET {n}/maxTopicsPerNamespace => 200 0
            GET {n}/maxConsumersPerTopic => 200
            POST {n}/maxConsumersPerTopic 7 => 204
            GET {n}/maxConsumersPerTopic => 200 7
            POST {n}/maxConsumersPerTopic -1 => 412 reason: maxConsumersPerTopic must be 0 or more
            POST {n}/maxConsumersPerTopic "a" => 400
            POST {n}/maxConsumersPerTopic => 400 reason: The request entity cannot be empty.
            DELETE {n}/maxConsumersPerTopic => 204
            GET {n}/maxConsumersPerTopic => 200
            POST {none}/maxSubscriptionsPerTopic 7 => 404 reason: Namespace policies does not exist
            POST {none}/maxConsumersPerTopic 7 => 404 reason: Namespace does not exist

            POST {n}/autoTopicCreation {"allowAutoTopicCreation":true,"topicType":"partitioned","defaultNumPartitions":3} => 204
            GET {n}/autoTopicCreation => 200 {"allowAutoTopicCreation":true,"defaultNumPartitions":3,"topicType":"partitioned"}
            POST {n}/autoTopicCreation {"allowAutoTopicCreation":true,"topicType":"partitioned"} => 412 reason: Invalid configuration for autoTopicCreationOverride. the detail is [defaultNumPartitions] cannot be null when the type is partitioned.
            POST {n}/autoTopicCreation {"allowAutoTopicCreation":true,"topicType":"partitioned","defaultNumPartitions":0} => 412 reason: Invalid configuration for autoTopicCreationOverride. the detail is [defaultNumPartitions] cannot be less than 1 for partition type.
            POST {n}/autoTopicCreation {"allowAutoTopicCreation":true,"topicType":"partitioned","defaultNumPartitions":-1} => 412 reason: Invalid configuration for autoTopicCreationOverride. the detail is [defaultNumPartitions] cannot be less than 1 for partition type.
            POST {n}/autoTopicCreation {"allowAutoTopicCreation":true,"topicType":"xx","defaultNumPartitions":3} => 412 reason: Invalid configuration for autoTopicCreationOverride. the detail is Unknown topic type [xx]
            POST {n}/autoTopicCreation {"allowAutoTopicCreation":true,"topicType":"non-partitioned","defaultNumPartitions":3} => 412 reason: Invalid configuration for autoTopicCreationOverride. the detail is [defaultNumPartitions] must be null, 0 or 1 when the type is non-partitioned.
            POST {n}/autoTopicCreation {"allowAutoTopicCreation":true,"topicType":"non-partitioned","defaultNumPartitions":-1} => 412 reason: Invalid configuration for autoTopicCreationOverride. the detail is [defaultNumPartitions] must be null, 0 or 1 when the type is non-partitioned.
            POST {n}/autoTopicCreation {"allowAutoTopicCreation":true,"topicType":"non-partitioned","defaultNumPartitions":0} => 204
            GET {n}/autoTopicCreation => 200 {"allowAutoTopicCreation":true,"defaultNumPartitions":0,"topicType":"non-partitioned"}
            POST {n}/autoTopicCreation {"allowAutoTopicCreation":true,"topicType":"non-partitioned","defaultNumPartitions":1} => 204
            GET {n}/autoTopicCreation => 200 {"allowAutoTopicCreation":true,"defaultNumPartitions":1,"topicType":"non-partitioned"}
            POST {n}/autoTopicCreation {} => 204
            GET {n}/autoTopicCreation => 200 {"allowAutoTopicCreation":false}
            POST {n}/autoTopicCreation => 204
            GET {n}/autoTopicCreation => 200
            POST {n}/autoSubscriptionCreation {"allowAutoSubscriptionCreation":false} => 204
            GET {n}/autoSubscriptionCreation => 200 {"allowAutoSubscriptionCreation":false}

            GET {n}/subscriptionExpirationTime => 200
            POST {n}/subscriptionExpirationTime 30 => 204
            GET {n}/subscriptionExpirationTime => 200 30
            POST {n}/subscriptionExpirationTime -1 => 412 reason: Invalid value for subscription expiration time
            DELETE {n}/subscriptionExpirationTime => 204
            GET {n}/subscriptionExpirationTime => 200
            GET {n}/encryptionRequired => 200 false
            POST {n}/encryptionRequired true => 204
            GET {n}/encryptionRequired => 200 true
            DELETE {n}/encryptionRequired => 405
            GET {n}/subscriptionTypesEnabled => 200 []
            POST {n}/subscriptionTypesEnabled ["Shared","Exclusive"] => 204
            GET {n}/subscriptionTypesEnabled => 200 ["Shared","Exclusive"]
            GET {n}/properties => 200 {}
            PUT {n}/properties {"a":"b"} => 204
            GET {n}/properties => 200 {"a":"b"}

            GET {n}/property/a => 200 b
            PUT {n}/property/c/d => 204
            GET {n}/property/c => 200 d
            PUT {n}/properties {"a":"b"} => 204
            GET {n}/properties => 200 {"a":"b","c":"d"}
            DELETE {n}/property/c => 200 d
            DELETE {n}/property/c => 200
            GET {n}/property/c => 200
            GET {n}/resourcegroup => 200
            GET {n}/antiAffinity => 204
            POST {n}/antiAffinity "g" => 204
            GET {n}/persistence/bookieAffinity => 204

            GET {n}/schemaCompatibilityStrategy => 200 "UNDEFINED"
            PUT {n}/schemaCompatibilityStrategy "BACKWARD" => 204
            GET {n}/schemaCompatibilityStrategy => 200 "BACKWARD"
            PUT {n}/schemaCompatibilityStrategy "nope" => 204
            GET {n}/schemaCompatibilityStrategy => 200 "UNDEFINED"
            GET {n}/isAllowAutoUpdateSchema => 200 true
            GET {n}/subscriptionAuthMode => 200 "None"

            GET {n}/replication => 200 ["standalone"]
            POST {n}/replication ["standalone"] => 200
            POST {n}/replication ["nope"] => 403 reason: Invalid cluster id: nope
            POST {n}/replication [] => 412 reason: ClusterIds should not be null or empty
            POST {n}/replication ["global"] => 412 reason: Cannot specify global in the list of replication clusters
            POST {n}/allowedClusters [] => 400 reason: Allowed clusters do not contain the replication cluster standalone. Please remove the replication cluster if the cluster is not allowed for this namespace
            POST {n}/allowedClusters ["standalone"] => 200
            GET {n}/allowedClusters => 200 ["standalone"]

            GET {n}/dispatchRate => 200
            POST {n}/dispatchRate {"dispatchThrottlingRateInMsg":100} => 204
            GET {n}/dispatchRate => 200 {"dispatchThrottlingRateInByte":0,"dispatchThrottlingRateInMsg":100,"ratePeriodInSecond":0,"relativeToPublishRate":false}
            DELETE {n}/dispatchRate => 204
            GET {n}/dispatchRate => 200
            POST {n}/subscriptionDispatchRate {"dispatchThrottlingRateInMsg":-1,"dispatchThrottlingRateInByte":"5000000000","ratePeriodInSecond":2,"relativeToPublishRate":true,"x":1} => 204
            GET {n}/subscriptionDispatchRate => 200 {"dispatchThrottlingRateInByte":5000000000,"dispatchThrottlingRateInMsg":-1,"ratePeriodInSecond":2,"relativeToPublishRate":true}
            POST {n}/subscriptionDispatchRate {"dispatchThrottlingRateInMsg":5000000000} => 400
            POST {n}/publishRate {"publishThrottlingRateInByte":1000} => 204
            GET {n}/publishRate => 200 {"publishThrottlingRateInByte":1000,"publishThrottlingRateInMsg":-1}
            POST {n}/publishRate {"publishThrottlingRateInByte":"many"} => 400
            POST {none}/publishRate {} => 404 reason: Namespace does not exist
            POST {n}/subscribeRate {"subscribeThrottlingRatePerConsumer":5} => 204
            GET {n}/subscribeRate => 200 {"ratePeriodInSecond":30,"subscribeThrottlingRatePerConsumer":5}
            DELETE {n}/subscribeRate => 204

            # Policies of unsupported features.
            GET {n}/replicatorDispatchRate => 200
            POST {n}/replicatorDispatchRate {"dispatchThrottlingRateInMsg":100} => 204
            DELETE {n}/replicatorDispatchRate => 204
            GET {n}/offloadThreshold => 200 -1
            PUT {n}/offloadThreshold -1 => 204
            PUT {n}/offloadThreshold 5000000000 => 204
            GET {n}/offloadThreshold => 200 5000000000
            PUT {n}/offloadThreshold abc => 400
            PUT {n}/offloadThresholdInSeconds 60 => 200
            GET {n}/offloadThresholdInSeconds => 200 60
            GET {n}/offloadDeletionLagMs => 200
            PUT {n}/offloadDeletionLagMs 1000 => 204
            GET {n}/offloadDeletionLagMs => 200 1000
            DELETE {n}/offloadDeletionLagMs => 204
            GET {n}/offloadDeletionLagMs => 200
            GET {n}/schemaAutoUpdateCompatibilityStrategy => 204
            POST {n}/entryFilters {"entryFilterNames":"a"} => 400 reason: Entry filter 'a' not found
        "#;
        let table = table.replace("{n}", "/admin/v2/namespaces/public/default");
        fixture.check(&table.replace("{none}", "/admin/v2/namespaces/public/none")).await;
    });
}

#[test]
fn backlog_quotas() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            GET {n}/backlogQuotaMap => 200 {}
            POST {n}/backlogQuota {"limit":"10240","policy":"producer_request_hold"} => 204
            GET {n}/backlogQuotaMap => 200 {"destination_storage":{"limit":10240,"limitSize":10240,"limitTime":0,"policy":"producer_request_hold"}}
            POST {n}/backlogQuota?backlogQuotaType=message_age {"limitSize":-1,"limitTime":60,"policy":"consumer_backlog_eviction"} => 204
            DELETE {n}/backlogQuota => 204
            GET {n}/backlogQuotaMap => 200 {"message_age":{"limit":-1,"limitSize":-1,"limitTime":60,"policy":"consumer_backlog_eviction"}}
            DELETE {n}/backlogQuota?backlogQuotaType=message_age => 204
            GET {n}/backlogQuotaMap => 200 {}
            POST {n}/backlogQuota?backlogQuotaType=colour {} => 404
            POST {n}/backlogQuota {"limitSize":1,"policy":"none"} => 400
            POST {n}/backlogQuota {"limitSize":"much","policy":"producer_exception"} => 400
            POST {none}/backlogQuota {"limitSize":1,"policy":"producer_exception"} => 404 reason: Namespace does not exist
            # The retention limits must exceed the backlog quota.
            POST {n}/retention {"retentionTimeInMinutes":10,"retentionSizeInMB":10} => 204
            POST {n}/backlogQuota {"limitSize":10485760,"limitTime":-1,"policy":"producer_exception"} => 412 reason: Backlog Quota exceeds configured retention quota for namespace. Please increase retention quota and retry
            POST {n}/backlogQuota {"limitSize":-1,"limitTime":600,"policy":"producer_exception"} => 412
            POST {n}/backlogQuota {"limitSize":10485759,"limitTime":599,"policy":"producer_exception"} => 204
            POST {n}/backlogQuota?backlogQuotaType=message_age {"limitTime":6000,"policy":"producer_exception"} => 204
            POST {n}/retention {"retentionTimeInMinutes":10,"retentionSizeInMB":9} => 412 reason: Retention Quota must exceed configured backlog quota for namespace.
            POST {n}/retention {"retentionTimeInMinutes":-1,"retentionSizeInMB":-1} => 204
            DELETE {n}/retention => 204
            DELETE {n}/backlogQuota => 204
            DELETE {n}/backlogQuota?backlogQuotaType=message_age => 204
        "#;
        let table = table.replace("{n}", "/admin/v2/namespaces/public/default");
        fixture.check(&table.replace("{none}", "/admin/v2/namespaces/public/none")).await;
    });
}

#[test]
fn permissions_are_kept_and_shown() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            GET {n}/permissions => 200 {}
            POST {n}/permissions/r1 ["consume","produce","fly"] => 204
            GET {n}/permissions => 200 {"r1":["produce","consume"]}
            POST {n}/permissions/r1 => 400 reason: Actions should not be null
            POST {n}/permissions/r1 ["consume"] => 204
            POST {n}/permissions/subscription/s1 ["r1","r2"] => 204
            GET {n}/permissions/subscription => 200 {"s1":["r1","r2"]}
            DELETE {n}/permissions/s1/r1 => 204
            DELETE {n}/permissions/s1/r2 => 204
            GET {n}/permissions/subscription => 200 {}
            POST /admin/v2/namespaces/public/none/permissions/r1 ["produce"] => 404 reason: Topic's namespace does not exist

            GET {t}/permissions => 404 reason: Topic persistent://public/default/t not found
            PUT {t} => 204
            POST {t}/permissions/r1 ["produce"] => 204
            GET {t}/permissions => 200 {"r1":["produce","consume"]}
            DELETE {n}/permissions/r1 => 204
            GET {t}/permissions => 200 {"r1":["produce"]}
            DELETE {t}/permissions/r1 => 204
            GET {t}/permissions => 200 {}
        "#;
        let table = table.replace("{n}", "/admin/v2/namespaces/public/default");
        fixture.check(&table.replace("{t}", "/admin/v2/persistent/public/default/t")).await;
    });
}

#[test]
fn namespace_limits_are_enforced() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            POST {n}/maxTopicsPerNamespace 2 => 204
            PUT {t}/parts/partitions 3 => 412 reason: Exceed maximum number of topics in namespace.
            PUT {t}/parts/partitions 2 => 204
            PUT {t}/one => 409 reason: Exceed maximum number of topics in namespace.
            DELETE {n}/maxTopicsPerNamespace => 204
            POST {n}/maxSubscriptionsPerTopic 1 => 204
            PUT {t}/one => 204
            PUT {t}/one/subscription/a => 204
            PUT {t}/one/subscription/b => 409 reason: Exceed the maximum number of subscriptions of the topic: persistent://public/default/one
            PUT {t}/one/subscription/a => 409
        "#;
        let table = table.replace("{n}", "/admin/v2/namespaces/public/default");
        fixture.check(&table.replace("{t}", "/admin/v2/persistent/public/default")).await;
    });
}

#[test]
fn shadow_topics_are_checked_however_they_are_asked_for() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            PUT {t}/shadow {"PULSAR.SHADOW_SOURCE":"persistent://public/default/shadow"} => 412
            PUT {t}/shadow {"PULSAR.SHADOW_SOURCE":"non-persistent://public/default/s"} => 412
            PUT {t}/parted/partitions @application/vnd.partitioned-topic-metadata+json {"partitions":2,"properties":{"PULSAR.SHADOW_SOURCE":"s"}} => 412
            PUT {t}/parted/partitions @application/vnd.partitioned-topic-metadata+json {"partitions":2,"properties":{"PULSAR.SHADOW_SOURCE":"persistent://public/default/s"}} => 204
            GET {t}/parted-partition-1/properties => 200 {"PULSAR.SHADOW_SOURCE":"persistent://public/default/s-partition-1"}
            PUT {t}/plain {"a":"b"} => 204
            PUT {t}/plain/properties {"PULSAR.SHADOW_SOURCE":"persistent://public/default/s"} => 412
            PUT {t}/plain/shadowTopics ["persistent://public/default/shadow"] => 412 reason: Shadow topic [persistent://public/default/shadow] not exists.
            PUT {t}/plain/shadowTopics ["plain"] => 412
            PUT {t}/plain/shadowTopics ["non-persistent://public/default/s"] => 412 reason: Only persistent topic can be set as shadow topic
            PUT {t}/plain/shadowTopics [] => 412 reason: Cannot specify empty shadow topics, please use remove command instead.
            GET {t}/plain/properties => 200 {"a":"b"}
        "#;
        fixture.check(&table.replace("{t}", "/admin/v2/persistent/public/default")).await;
    });
}

#[test]
fn a_coordinator_lookup_is_refused_when_transactions_are_disabled() {
    with_fixture(BrokerConfig::default(), Settings::default(), async |fixture| {
        let table = r#"
            GET {c} => 404 reason: this broker has no transactions: build the client without them
            GET {c}-partition-0 => 404
        "#;
        let coordinators = "/lookup/v2/topic/persistent/pulsar/system/transaction_coordinator_assign";
        fixture.check(&table.replace("{c}", coordinators)).await;
    });
}
