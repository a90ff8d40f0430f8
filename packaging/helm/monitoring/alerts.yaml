# Prometheus alert rules for Hulse. docs/operating/operations.md shows how to load them.
#
# A figure with two thresholds has two rules of the same name, which differ in `severity`. A percentile counts only
# with at least 100 samples a minute, because that of fewer samples is just the slowest one.
groups:
  - name: hulse-servers
    rules:
      # A server that is down has no metrics, so no other rule notices it.
      - alert: HulseServerDown
        expr: >-
          up == 0 and on (job, instance)
          (last_over_time(pulsar_version_info[1d]) or last_over_time(bookie_SERVER_STATUS[1d]))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Prometheus cannot scrape the broker or bookie {{ $labels.instance }}.
          description: >-
            The server is down or unreachable, and its other alerts are silent. Check the process and the last lines of
            its log. If it runs, read the error on the targets page of Prometheus.

      - alert: HulseAuthenticationFailures
        expr: sum by (cluster, auth_method) (rate(pulsar_authentication_failures_total[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanize }} authentications a second fail with the method {{ $labels.auth_method }}.'
          description: >-
            A client retries with wrong or expired credentials, or somebody guesses them. The log lines
            `authentication failed` name the peer and the reason. Renew the credentials, or block the peer.

      - alert: HulseFunctionErrors
        expr: >-
          sum by (cluster, fqfn)
          (rate(pulsar_function_user_exceptions_total[5m]) + rate(pulsar_function_system_exceptions_total[5m])) > 10
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The function {{ $labels.fqfn }} fails {{ $value | humanize }} times a second.
          description: >-
            Its input is not processed. Read the latest exceptions with `hulse admin functions status`, then fix the
            function or its input.

  - name: hulse-latency
    rules:
      - alert: HulsePublishLatencyP99High
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > 0.05
          and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations: &publish-p99
          summary: 1 % of the publishes on {{ $labels.instance }} take over {{ $value | humanizeDuration }}.
          description: &publish >-
            Producers wait this long for their receipts. If the bookies' add latency is high too, check their disks.
            Otherwise check the broker's CPU and its network to the bookies. On a standalone server, check its disk.
      - alert: HulsePublishLatencyP99High
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > 0.2
          and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations: *publish-p99

      - alert: HulsePublishLatencyP95High
        expr: >-
          histogram_quantile(0.95, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > 0.02
          and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations: &publish-p95
          summary: 5 % of the publishes on {{ $labels.instance }} take over {{ $value | humanizeDuration }}.
          description: *publish
      - alert: HulsePublishLatencyP95High
        expr: >-
          histogram_quantile(0.95, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > 0.1
          and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations: *publish-p95

      - alert: HulseReadLatencyP99High
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_read_latency_seconds_bucket[5m]))) > 0.02
          and on (cluster, instance) sum by (cluster, instance) (rate(hulse_read_latency_seconds_count[5m])) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations: &read-p99
          summary: 1 % of the reads from storage on {{ $labels.instance }} take over {{ $value | humanizeDuration }}.
          description: >-
            Consumers that are behind the entry cache catch up slowly. The label `namespace` of
            `hulse_read_latency_seconds` shows whose reads are slow. Check the bookies' disks, or tiered storage.
      - alert: HulseReadLatencyP99High
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_read_latency_seconds_bucket[5m]))) > 0.1
          and on (cluster, instance) sum by (cluster, instance) (rate(hulse_read_latency_seconds_count[5m])) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations: *read-p99

      - alert: HulseMetadataLatencyHigh
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_metadata_latency_seconds_bucket[5m]))) > 0.5
          and on (cluster, instance) sum by (cluster, instance) (rate(hulse_metadata_latency_seconds_count[5m])) * 60 >= 100
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 1 % of the metadata calls of {{ $labels.instance }} take over {{ $value | humanizeDuration }}.
          description: >-
            Topics open and move slowly, and the session may expire. Check the disks and the network of ZooKeeper or
            etcd.

      # The metric counts the writes of the last statistics window. It is not a counter.
      - alert: HulseWritesOverOneSecond
        expr: sum by (cluster, namespace, topic) (pulsar_storage_write_latency_overflow) > 0
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: Writes to {{ $labels.topic }} keep taking more than a second.
          description: >-
            Producers are likely to time out. Find the topic's bookies with `hulse admin topics stats-internal`, and
            check their disks and network. On a standalone server, check its disk.

  - name: hulse-subscriptions
    rules:
      # Delayed messages are left out: they wait for their time, not for a consumer.
      # The rules for backlogs look back five minutes, because no broker reports a topic while its owner restarts.
      - alert: HulseBacklogHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (last_over_time(pulsar_subscription_back_log_no_delayed[5m])) > 5000
        for: 1h
        labels: { severity: warning }
        annotations: &backlog
          summary: '{{ $labels.subscription }} on {{ $labels.topic }} is {{ $value | humanize }} entries behind.'
          description: >-
            Its consumers are absent, stuck or too slow. Check them with `hulse admin topics stats`. Add consumers, or
            delete the subscription if nobody needs it.
      - alert: HulseBacklogHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (last_over_time(pulsar_subscription_back_log_no_delayed[5m])) > 100000
        for: 1h
        labels: { severity: critical }
        annotations: *backlog

      - alert: HulseKafkaLagHigh
        expr: max by (cluster, tenant, group, topic) (kop_server_GROUP_LAG) > 5000
        for: 1h
        labels: { severity: warning }
        annotations: &kafka-lag
          summary: 'The Kafka group {{ $labels.group }} on {{ $labels.topic }} is {{ $value | humanize }} records behind.'
          description: >-
            Retention deletes records whether the group has read them or not. `hulse admin kafka describe-group` shows
            its members and partitions. Add consumers, or delete the group if nobody needs it.
      - alert: HulseKafkaLagHigh
        expr: max by (cluster, tenant, group, topic) (kop_server_GROUP_LAG) > 100000
        for: 1h
        labels: { severity: critical }
        annotations: *kafka-lag

      - alert: HulseKafkaGroupStalled
        expr: max by (cluster, tenant, group, topic, reason) (hulse_kafka_group_stalled_seconds) > 300
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'The Kafka group {{ $labels.group }} stands still on {{ $labels.topic }}: {{ $labels.reason }}.'
          description: >-
            Its page in the console explains the reason, and names the partition and the member or transaction.

      # Not pulsar_storage_size, which includes the messages that retention keeps on purpose.
      - alert: HulseBacklogSizeHigh
        expr: max by (cluster, namespace, topic) (last_over_time(pulsar_storage_backlog_size[5m])) > 5 * 2^30
        for: 1h
        labels: { severity: warning }
        annotations: &backlog-size
          summary: The backlog of {{ $labels.topic }} takes {{ $value | humanize1024 }}B.
          description: >-
            This space cannot be freed until every subscription has acknowledged the messages. Find the slowest one with
            `hulse admin topics stats`, and drain or delete it. A backlog quota or a TTL bounds the growth.
      - alert: HulseBacklogSizeHigh
        expr: max by (cluster, namespace, topic) (last_over_time(pulsar_storage_backlog_size[5m])) > 20 * 2^30
        for: 1h
        labels: { severity: critical }
        annotations: *backlog-size

      # Without a quota, both the limit and the age can be -1.
      - alert: HulseBacklogNearTimeQuota
        expr: >-
          max by (cluster, namespace, topic)
          (last_over_time(pulsar_storage_backlog_age_seconds[5m])
          / (last_over_time(pulsar_storage_backlog_quota_limit_time[5m]) > 0)) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations: &time-quota
          summary: The backlog of {{ $labels.topic }} is at {{ $value | humanizePercentage }} of its time quota.
          description: &quota >-
            At the quota, producers are held or refused, or unread messages are dropped, as its policy says. Find the
            slowest subscription with `hulse admin topics stats` and drain it, or raise the quota.
      - alert: HulseBacklogNearTimeQuota
        expr: >-
          max by (cluster, namespace, topic)
          (last_over_time(pulsar_storage_backlog_age_seconds[5m])
          / (last_over_time(pulsar_storage_backlog_quota_limit_time[5m]) > 0)) > 0.8
        for: 10m
        labels: { severity: critical }
        annotations: *time-quota

      - alert: HulseBacklogNearSizeQuota
        expr: >-
          max by (cluster, namespace, topic)
          (last_over_time(pulsar_storage_backlog_size[5m])
          / (last_over_time(pulsar_storage_backlog_quota_limit[5m]) > 0)) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations: &size-quota
          summary: The backlog of {{ $labels.topic }} is at {{ $value | humanizePercentage }} of its size quota.
          description: *quota
      - alert: HulseBacklogNearSizeQuota
        expr: >-
          max by (cluster, namespace, topic)
          (last_over_time(pulsar_storage_backlog_size[5m])
          / (last_over_time(pulsar_storage_backlog_quota_limit[5m]) > 0)) > 0.8
        for: 10m
        labels: { severity: critical }
        annotations: *size-quota

      - alert: HulseTenantNearLimit
        expr: >-
          max by (cluster, tenant, resource)
          (hulse_tenant_usage{resource=~"storageBytes|connections|topics"} / (hulse_tenant_limit > 0)) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations: &tenant-limit
          summary: Tenant {{ $labels.tenant }} is at {{ $value | humanizePercentage }} of its limit {{ $labels.resource }}.
          description: >-
            At the limit, its producers, new connections or new topics are refused. Have the tenant consume or delete,
            or raise the limit with `hulse admin tenants set-limits`.
      - alert: HulseTenantNearLimit
        expr: >-
          max by (cluster, tenant, resource)
          (hulse_tenant_usage{resource=~"storageBytes|connections|topics"} / (hulse_tenant_limit > 0)) > 0.99
        for: 1m
        labels: { severity: critical }
        annotations: *tenant-limit

      - alert: HulseTenantRateLimited
        expr: max by (cluster, tenant, resource) (hulse_tenant_limit_reached{resource=~".*Rate.*"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The clients of tenant {{ $labels.tenant }} wait for its limit {{ $labels.resource }}.
          description: >-
            Its producers or consumers fall behind. Find the busiest topics in the console, or raise the limit with
            `hulse admin tenants set-limits`.

      - alert: HulseTenantWaitsForBuffer
        expr: max by (cluster, tenant) (rate(hulse_publish_buffer_wait_seconds_total{tenant!=""}[5m])) > 0.9
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The publishers of tenant {{ $labels.tenant }} wait for the publish buffer.
          description: >-
            A backlog quota, a rate limit or a lack of bookies holds one of its topics, or it publishes faster than the
            disks write. `hulse admin tenants usage` shows its limits, and the other alerts name the topic.

      # The limits are not exported. These are the defaults of maxUnackedMessagesPerConsumer and …PerSubscription.
      - alert: HulseUnackedMessagesHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (pulsar_subscription_unacked_messages / clamp(pulsar_subscription_consumers_count * 50000, 50000, 200000)) > 0.5
        for: 1m
        labels: { severity: warning }
        annotations: &unacked
          summary: >-
            {{ $labels.subscription }} on {{ $labels.topic }} is at {{ $value | humanizePercentage }} of the default
            limit of unacknowledged messages.
          description: >-
            Consumers receive messages and do not acknowledge them. Delivery stops at the limit. Find the consumer with
            `hulse admin topics stats`, and make it acknowledge every message, positively or negatively.
      - alert: HulseUnackedMessagesHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (pulsar_subscription_unacked_messages / clamp(pulsar_subscription_consumers_count * 50000, 50000, 200000)) > 0.9
        for: 1m
        labels: { severity: critical }
        annotations: *unacked

      - alert: HulseSubscriptionBlocked
        expr: max by (cluster, namespace, topic, subscription) (pulsar_subscription_blocked_on_unacked_messages) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Delivery to {{ $labels.subscription }} on {{ $labels.topic }} has stopped.
          description: >-
            The subscription has reached its limit of unacknowledged messages. Fix or restart the consumers that do not
            acknowledge, or raise `maxUnackedMessagesPerSubscription`.

      - alert: HulseRedeliveryHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (pulsar_subscription_msg_rate_redeliver / (pulsar_subscription_msg_rate_out >= 100 / 60)) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations: &redelivery
          summary: >-
            {{ $value | humanizePercentage }} of the deliveries to {{ $labels.subscription }} on {{ $labels.topic }} are
            redeliveries.
          description: >-
            Consumers reject messages or exceed their acknowledgement timeout. Read their logs. Raise the timeout, or
            set a dead letter policy for messages that always fail.
      - alert: HulseRedeliveryHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (pulsar_subscription_msg_rate_redeliver / (pulsar_subscription_msg_rate_out >= 100 / 60)) > 0.25
        for: 10m
        labels: { severity: critical }
        annotations: *redelivery

  # The latencies of bookies are in milliseconds.
  - name: hulse-storage
    rules:
      - alert: HulseBookieAddLatencyHigh
        expr: >-
          bookkeeper_server_ADD_ENTRY_REQUEST{success="true", quantile="0.99"} > 100
          and on (cluster, instance) rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations: &add
          summary: 1 % of the writes on the bookie {{ $labels.instance }} take over {{ $value | printf "%.0f" }} ms.
          description: >-
            This bookie slows down the producers of its ledgers. If its journal syncs are slow too, check its disk.
            Otherwise check its CPU, or add bookies.
      - alert: HulseBookieAddLatencyHigh
        expr: >-
          bookkeeper_server_ADD_ENTRY_REQUEST{success="true", quantile="0.99"} > 500
          and on (cluster, instance) rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations: *add

      - alert: HulseBookieReadLatencyHigh
        expr: >-
          bookkeeper_server_READ_ENTRY_REQUEST{success="true", quantile="0.99"} > 1000
          and on (cluster, instance) rate(bookkeeper_server_READ_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 1 % of the reads on the bookie {{ $labels.instance }} take over {{ $value | printf "%.0f" }} ms.
          description: >-
            Consumers with a backlog catch up slowly. Check whether the disk is saturated. Limit the dispatch rate of
            those consumers, or put `ledgerDirectories` on disks of their own.

      # Samples are counted in writes, because a slower disk makes fewer syncs.
      - alert: HulseJournalSyncSlow
        expr: >-
          bookie_journal_JOURNAL_SYNC{success="true", quantile="0.99"} > 20
          and on (cluster, instance) rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations: &sync
          summary: >-
            1 % of the syncs of journal {{ $labels.journalIndex }} on {{ $labels.instance }} take over
            {{ $value | printf "%.0f" }} ms.
          description: >-
            Every write waits for such a sync. Check the disk for errors, for throttling by its provider and for other
            users, or move `journalDirectories` to a faster disk.
      - alert: HulseJournalSyncSlow
        expr: >-
          bookie_journal_JOURNAL_SYNC{success="true", quantile="0.99"} > 100
          and on (cluster, instance) rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations: *sync

      # The status is 1 for writable, 0 for read-only and -1 for unregistered.
      - alert: HulseBookieNotWritable
        expr: bookie_SERVER_STATUS < 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The bookie {{ $labels.instance }} accepts no writes.
          description: >-
            It is read-only, usually because its disk is full or failing, or it is not registered in the metadata store.
            Its log names the cause. Free space, replace the disk, or restore the connection to the store.

      - alert: HulseTopicCompactionFailed
        expr: hulse_topics_with_failed_compaction > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The last compaction of {{ $value }} topics on {{ $labels.instance }} has failed.
          description: >-
            These topics grow until a compaction succeeds. The broker's log has their names and the cause under
            `cannot compact the topic`. Remove the cause, and run `hulse admin topics compact`.

      # A loaded topic counts for a day after its possible loss was noticed.
      - alert: HulseMessagesPossiblyLost
        expr: hulse_topics_with_possible_loss > 0
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} topics on {{ $labels.instance }} may have lost messages that were confirmed from memory.'
          description: >-
            Several bookies crashed while these topics had a write cache. The console names them, and
            `hulse admin topics stats` gives the last message that was kept under `writeCache`. Send the later ones again.

      - alert: HulseGarbageCollectionStopped
        expr: hulse_garbage_stopped == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The bookie {{ $labels.instance }} does not free the space of deleted ledgers.
          description: >-
            Its garbage collection fails, so its disks will fill. Its log names the cause.
            Check the metadata store, and gcMaxShareOfLedgersAtOnce if you have set it.

      # 2 is the default of managedLedgerDefaultEnsembleSize.
      - alert: HulseTooFewWritableBookies
        expr: sum by (cluster) (bookie_SERVER_STATUS == bool 1) < 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The number of writable bookies is {{ $value }}, and a ledger needs 2 by default.
          description: >-
            No new ledger can be created, so publishing stops. Bring back the bookies that are down or read-only, or
            add new ones.

      - alert: HulseStandaloneReadOnly
        expr: hulse_log_read_only == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The standalone server {{ $labels.instance }} accepts no messages.
          description: >-
            Its disk is full or failing, and its log says which. Free space by deleting topics or skipping backlogs,
            or replace the disk.

      # The directory is part of the metric's name.
      - alert: HulseBookieDiskFilling
        expr: max by (cluster, instance) ({__name__=~"bookie_ledger_dir_.+_usage"}) > 75
        for: 1h
        labels: { severity: warning }
        annotations: &disk
          summary: A disk of the bookie {{ $labels.instance }} is {{ $value | printf "%.0f" }} % full.
          description: >-
            At `diskUsageThreshold`, 95 % by default, the disk accepts no more entries. Drain backlogs, shorten
            retention, offload to tiered storage, or add disks or bookies.
      - alert: HulseBookieDiskFilling
        expr: max by (cluster, instance) ({__name__=~"bookie_ledger_dir_.+_usage"}) > 90
        for: 5m
        labels: { severity: critical }
        annotations: *disk

      # The forecasts go by the growth of the last hour. Sizes also rise for hours between two deletions.
      - alert: HulseDiskFullSoon
        expr: min by (cluster, instance) (hulse_disk_seconds_until_full) < 604800
        for: 6h
        labels: { severity: warning }
        annotations: &disk-time
          summary: A disk of {{ $labels.instance }} will be full in {{ $value | humanizeDuration }} at the present rate.
          description: >-
            It then accepts no more entries. Drain backlogs, shorten retention, offload to tiered storage, or add disks
            or bookies.
      - alert: HulseDiskFullSoon
        expr: min by (cluster, instance) (hulse_disk_seconds_until_full) < 86400
        for: 30m
        labels: { severity: critical }
        annotations: *disk-time

      - alert: HulseMetadataStoreFilling
        expr: max by (cluster) (100 * hulse_metadata_store_used_bytes / hulse_metadata_store_quota_bytes) > 75
        for: 1h
        labels: { severity: warning }
        annotations: &store
          summary: etcd has used {{ $value | printf "%.0f" }} % of its quota.
          description: &store-remedy >-
            A full etcd refuses writes, and no server can start. If the log says that Hulse does not compact its
            history, set `etcdCompactionEnabled=true`, or run etcd with `--auto-compaction-retention=15m`. Otherwise
            raise its `--quota-backend-bytes`.
      - alert: HulseMetadataStoreFilling
        expr: max by (cluster) (100 * hulse_metadata_store_used_bytes / hulse_metadata_store_quota_bytes) > 90
        for: 5m
        labels: { severity: critical }
        annotations: *store

      - alert: HulseMetadataStoreFullSoon
        expr: min by (cluster) (hulse_metadata_store_seconds_until_full) < 2592000
        for: 2h
        labels: { severity: warning }
        annotations: &store-time
          summary: etcd will be full in {{ $value | humanizeDuration }} at the present rate.
          description: *store-remedy
      - alert: HulseMetadataStoreFullSoon
        expr: min by (cluster) (hulse_metadata_store_seconds_until_full) < 259200
        for: 15m
        labels: { severity: critical }
        annotations: *store-time

      # The gauge returns to 0 whenever the node has copied what it last found missing.
      - alert: HulseReplicaLagging
        expr: max by (cluster, instance) (avg_over_time(hulse_missing_replica_bytes[5m])) > 1048576
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The node {{ $labels.instance }} lacks {{ $value | humanize1024 }}B of confirmed messages.
          description: >-
            These messages have one replica fewer until the node has copied them. `hulse node status` shows the time
            left. If the amount does not fall, give the node a faster disk or network, or set `maxReplicaLagBytes`.

      # The metric counts the ledgers that the auditor has marked, not those that still wait for their copies.
      - alert: HulseLedgersUnderReplicated
        expr: sum by (cluster) (increase(auditor_NUM_UNDER_REPLICATED_LEDGERS[1h])) > 0
        for: 5m
        labels: { severity: warning }
        annotations: &under-replicated
          summary: The auditor found {{ $value | printf "%.0f" }} under-replicated ledgers in the last hour.
          description: >-
            These ledgers survive fewer failures until auto-recovery has copied them. Check that the list of
            `hulse shell listunderreplicated` shrinks. If it does not, bring back the lost bookie or add one.
      - alert: HulseLedgersUnderReplicated
        expr: sum by (cluster) (increase(auditor_NUM_UNDER_REPLICATED_LEDGERS[1h])) > 0
        for: 6h
        labels: { severity: critical }
        annotations: *under-replicated

  # Brokers with less than 10 MB/s need no balance. Only brokers of a cluster have hulse_lb_leader.
  - name: hulse-balance
    rules:
      - alert: HulseBrokersUnbalanced
        expr: >-
          (max by (cluster) (pulsar_broker_throughput_in and on (cluster, instance) hulse_lb_leader) > 10e6)
          / avg by (cluster) (pulsar_broker_throughput_in) > 1.2
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The busiest broker of {{ $labels.cluster }} receives {{ $value | printf "%.1f" }} times the average.
          description: >-
            It will reach its limits before the others. `hulse admin brokers load` says why the balancer moves nothing.
            If one topic causes the load, give it more partitions.

      - alert: HulseBundlesMoveOften
        expr: sum by (cluster) (increase(pulsar_lb_unload_bundle_total[1d])) > 10
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The balancer of {{ $labels.cluster }} moved {{ $value | printf "%.0f" }} bundles in a day.
          description: >-
            Each move makes clients reconnect. `hulse admin brokers load` lists the moves with their reasons. Give busy
            topics more partitions, so that their load can be spread evenly.

      # These two need exposeBundlesMetricsInPrometheus=true.
      - alert: HulseBundleHot
        expr: >-
          pulsar_bundle_msg_throughput_in / on (cluster, instance) group_left () (pulsar_broker_throughput_in > 10e6) > 0.25
          and on (cluster, instance) hulse_lb_leader
        for: 30m
        labels: { severity: warning }
        annotations: &bundle
          summary: '{{ $labels.bundle }} has {{ $value | humanizePercentage }} of the traffic into {{ $labels.instance }}.'
          description: >-
            Moving so large a bundle only moves the overload. Split it with `hulse admin namespaces split-bundle`. If
            one topic causes the load, give it more partitions.
      - alert: HulseBundleHot
        expr: >-
          pulsar_bundle_msg_throughput_in / on (cluster, instance) group_left () (pulsar_broker_throughput_in > 10e6) > 0.5
          and on (cluster, instance) hulse_lb_leader
        for: 30m
        labels: { severity: critical }
        annotations: *bundle

  - name: hulse-replication
    rules:
      - alert: HulseReplicationDelayed
        expr: max by (cluster, namespace, remote_cluster) (pulsar_replication_delay_in_seconds) > 60
        for: 5m
        labels: { severity: warning }
        annotations: &delay
          summary: '{{ $labels.remote_cluster }} is {{ $value | humanizeDuration }} behind in {{ $labels.namespace }}.'
          description: >-
            The messages of this time are missing there if you fail over. Check the link, the replicator's dispatch
            rate limit, and the publish latency of the remote cluster.
      - alert: HulseReplicationDelayed
        expr: max by (cluster, namespace, remote_cluster) (pulsar_replication_delay_in_seconds) > 600
        for: 5m
        labels: { severity: critical }
        annotations: *delay

      - alert: HulseReplicationDisconnected
        expr: >-
          count by (cluster, namespace, remote_cluster)
          (pulsar_replication_connected_count == 0 and pulsar_replication_backlog > 0)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Topics of {{ $labels.namespace }} cannot send their messages to {{ $labels.remote_cluster }}.
          description: >-
            Their replicators are not connected, and the messages pile up here. `hulse admin topics stats` gives the
            `reason` under `replication`. Restore the link, or correct the remote cluster's URL or credentials.

  - name: hulse-upgrades
    rules:
      - alert: HulseUpgradeNotFinalized
        expr: max by (cluster, cluster_version) (hulse_upgrade_not_finalized) > 0
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: The servers are upgraded, but the cluster version is still {{ $labels.cluster_version }}.
          description: >-
            The new release's formats and defaults are off, so you can still go back. When you no longer need that,
            run `hulse admin cluster-version finalize`. Until then, silence this alert.
