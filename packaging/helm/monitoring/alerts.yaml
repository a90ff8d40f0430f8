# Prometheus alert rules for Hulse, generated from the crate `conditions`. docs/operating/operations.md shows how to load them.
#
# A figure with two thresholds has two rules of the same name, which differ in `severity`. A percentile counts only
# with at least 100 samples a minute, because that of fewer samples is just the slowest one.
groups:
  - name: hulse-servers
    rules:
      # The series `up` of brokers and bookies. It reads itself, so that a target stays known however long it is down.
      - record: hulse:server_up
        expr: >-
          (up == 1 and on (job, instance) (pulsar_version_info or bookie_SERVER_STATUS))
          or (up == 0 and on (job, instance) (last_over_time(hulse:server_up[1d])
          or last_over_time(pulsar_version_info[1d]) or last_over_time(bookie_SERVER_STATUS[1d])))

      # The servers that are no longer targets. Each is remembered for a day, and for as long as it has an alert.
      - record: hulse:server_vanished
        expr: >-
          group without (alertname, alertstate, severity)
          (last_over_time(hulse:server_up[1d]) or last_over_time(ALERTS{alertname="HulseServerDown"}[1d]))
          unless on (job, instance) hulse:server_up

      - alert: HulseServerDown
        expr: >-
          hulse:server_up == 0
          or (hulse:server_vanished and on (job, instance) hulse:server_expected == 1)
          or (hulse:server_vanished unless on (job) last_over_time(hulse:server_expected[2d]) unless on (cluster, job)
          (hulse:server_up unless on (job) hulse_condition{condition="HulseLedgersUnderReplicated"}))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'Prometheus cannot scrape the broker or bookie {{ $labels.instance }}.'
          description: 'Its other alerts are silent. In a cluster, the others take over its topics, and new entries may have fewer replicas. If `hulse health` says that it has stalled, follow that cure. Otherwise start it, or read the last lines of its log. If it runs, check the network, and the error on the targets page of Prometheus. If it is missing from that page, find out why its pod or machine is gone.'
          runbook_url: docs/operating/runbooks.md#hulseserverdown

      - alert: HulsePeerUnreachable
        expr: >-
          max without (condition) (hulse_condition{condition="HulsePeerUnreachable"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.broker }} cannot connect to the broker {{ $labels.peer }}.'
          description: 'Both are registered, but requests for the other''s topics, groups and sessions fail. A broker tries nine others a minute. Restore the network between the two. Check that the other''s name has its present address, and with TLS that its certificate is trusted.'
          runbook_url: docs/operating/runbooks.md#hulsepeerunreachable

      - alert: HulsePortOpen
        expr: >-
          max without (condition) (hulse_condition{condition="HulsePortOpen"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.server }} serves {{ $labels.kind }} to other machines without authentication.'
          description: 'Whoever reaches that port can use it. A bookie port or a page of metrics that a key has opened does not count. Set `securityDirectory` or `authenticationEnabled=true`. If the server has that already, finalize the upgrade.'
          runbook_url: docs/operating/runbooks.md#hulseportopen

      - alert: HulseCheckFailed
        expr: >-
          max without (condition) (hulse_condition{condition="HulseCheckFailed"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.server }} cannot check {{ $labels.check }}.'
          description: 'The conditions of that check are unknown, so their absence proves nothing. Cure the other open conditions first. If this one stays, `hulse health` gives its reason.'
          runbook_url: docs/operating/runbooks.md#hulsecheckfailed

      - alert: HulseClockContradicted
        expr: >-
          max without (condition) (hulse_condition{condition="HulseClockContradicted"}) > 10
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: 'The clock of {{ $labels.server }} may be wrong by {{ $value | humanizeDuration }}.'
          description: 'The server goes by the majority of the clocks. Without one, nothing expires and no delayed message is released before both the old and the new time say so. Correct the clock, for example with NTP. If it is right, run `hulse admin brokers update-dynamic-config --config confirmedUnixTime --value $(date +%s)`.'
          runbook_url: docs/operating/runbooks.md#hulseclockcontradicted

      - alert: HulseJobFailing
        expr: >-
          max without (condition) (hulse_condition{condition="HulseJobFailing"}) > 300
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.server }} has been unable to {{ $labels.task }} for {{ $value | humanizeDuration }}.'
          description: 'That background job is not done, and the server goes on with what it has read before. Cure the other open conditions first. If this one stays, remove the cause that `hulse health` and the log give. The job is repeated without a restart.'
          runbook_url: docs/operating/runbooks.md#hulsejobfailing

      - alert: HulseCertificateExpiring
        expr: >-
          -max without (condition) (hulse_condition{condition="HulseCertificateExpiring"}) < 2592000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'The certificate {{ $labels.file }} of {{ $labels.server }} expires in {{ $value | humanizeDuration }}.'
          description: 'New connections that need it will then fail. A certificate counts only in the last fifth of its lifetime, so one that is renewed automatically raises no alert. Replace the file and its key. The server reloads them within seconds, and logs why if it cannot.'
          runbook_url: docs/operating/runbooks.md#hulsecertificateexpiring

      - alert: HulseCertificateExpiring
        expr: >-
          -max without (condition) (hulse_condition{condition="HulseCertificateExpiring"}) < 259200
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'The certificate {{ $labels.file }} of {{ $labels.server }} expires in {{ $value | humanizeDuration }}.'
          description: 'New connections that need it will then fail. A certificate counts only in the last fifth of its lifetime, so one that is renewed automatically raises no alert. Replace the file and its key. The server reloads them within seconds, and logs why if it cannot.'
          runbook_url: docs/operating/runbooks.md#hulsecertificateexpiring

      - alert: HulseCertificateExpired
        expr: >-
          max without (condition) (hulse_condition{condition="HulseCertificateExpired"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'The certificate {{ $labels.file }} of {{ $labels.server }} has expired.'
          description: 'New connections that need it fail. If it is that of a bookie, brokers cannot store messages there. Replace the file and its key. The server reloads them within seconds.'
          runbook_url: docs/operating/runbooks.md#hulsecertificateexpired

      - alert: HulseAuthenticationFailures
        expr: >-
          sum by (cluster, auth_method) (rate(pulsar_authentication_failures_total[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanize }} authentications a second fail with the method {{ $labels.auth_method }}.'
          description: 'A client retries with wrong or expired credentials, or somebody guesses them. The log lines `authentication failed` name the peer and the reason. Renew the credentials, or block the peer.'
          runbook_url: docs/operating/runbooks.md#hulseauthenticationfailures

      - alert: HulseCopyNotPromoted
        expr: >-
          max without (condition) (hulse_condition{condition="HulseCopyNotPromoted"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'This server or cluster is a copy.'
          description: 'It serves its clients, but offloads nothing, deletes no offloaded ledger, replicates nothing, and runs no function or connector. `hulse admin copy status` says why. If it replaces the original, stop that and run `hulse admin copy promote`. In a drill, silence this alert.'
          runbook_url: docs/operating/runbooks.md#hulsecopynotpromoted

      - alert: HulseUpgradeNotFinalized
        expr: >-
          max by (cluster, cluster_version) (hulse_upgrade_not_finalized) > 0
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: 'The servers are upgraded, but the cluster version is still {{ $labels.cluster_version }}.'
          description: 'The new release''s formats and defaults are off, so you can still go back. When you no longer need that, run `hulse admin cluster-version finalize`. Until then, silence this alert.'
          runbook_url: docs/operating/runbooks.md#hulseupgradenotfinalized
  - name: hulse-symptoms
    rules:
      # The clusters in which a cause that stops clients is pending or firing. Their symptoms raise no second alert.
      - record: hulse:cause_open
        expr: >-
          group by (cluster) (ALERTS{alertname=~"HulseServerStalled|HulseMetadataStoreUnreachable|HulseDiskFull|HulseStandaloneReadOnly|HulseTooFewWritableBookies|HulseBookiesUnreachable|HulsePeerUnreachable"}
          or (last_over_time(hulse_open_conditions[1d]) and on (job, instance) ALERTS{alertname="HulseServerDown"}))

      - alert: HulseOpeningsFailing
        expr: >-
          max without (condition, origin) (hulse_condition{condition="HulseOpeningsFailing", origin="topic"}
          or (hulse_condition{condition="HulseOpeningsFailing", origin="cluster"} unless on (cluster) hulse:cause_open)) > 30
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: 'Clients of {{ $labels.broker }} have been unable to look up or open topics for {{ $value | humanizeDuration }}.'
          description: 'Clients cannot begin to use these topics, or the groups and sessions that are stored in them. `hulse health` names the subject, the last error and its cure.'
          runbook_url: docs/operating/runbooks.md#hulseopeningsfailing

      - alert: HulsePublishesFailing
        expr: >-
          max without (condition, origin) (hulse_condition{condition="HulsePublishesFailing", origin="topic"}
          or (hulse_condition{condition="HulsePublishesFailing", origin="cluster"} unless on (cluster) hulse:cause_open)) > 30
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: 'Publishes in {{ $labels.namespace }} have failed or waited on {{ $labels.broker }} for {{ $value | humanizeDuration }}.'
          description: 'Their messages are not confirmed. `hulse health` names the subject, the last error and its cure.'
          runbook_url: docs/operating/runbooks.md#hulsepublishesfailing

      - alert: HulseDeliveryStalled
        expr: >-
          max without (condition, origin) (hulse_condition{condition="HulseDeliveryStalled", origin="topic"}
          or (hulse_condition{condition="HulseDeliveryStalled", origin="cluster"} unless on (cluster) hulse:cause_open)) > 30
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.topic }} has delivered nothing to waiting consumers for {{ $value | humanizeDuration }}.'
          description: 'The consumer stands still, and its backlog grows. `hulse health` names the subject, the last error and its cure.'
          runbook_url: docs/operating/runbooks.md#hulsedeliverystalled

      - alert: HulseDeliveryStalled
        expr: >-
          max without (condition, origin) (hulse_condition{condition="HulseDeliveryStalled", origin="topic"}
          or (hulse_condition{condition="HulseDeliveryStalled", origin="cluster"} unless on (cluster) hulse:cause_open)) > 600
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.topic }} has delivered nothing to waiting consumers for {{ $value | humanizeDuration }}.'
          description: 'The consumer stands still, and its backlog grows. `hulse health` names the subject, the last error and its cure.'
          runbook_url: docs/operating/runbooks.md#hulsedeliverystalled

      - alert: HulseServerStalled
        expr: >-
          max without (condition) (hulse_condition{condition="HulseServerStalled"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.server }} has been unable to {{ $labels.task }} for {{ $value | humanizeDuration }}.'
          description: 'Its process has not crashed, but its clients fail or wait, and others may take it for down. If it has run out of file descriptors, raise its limit of open files. If a write hangs, repair or replace the volume. A node exits when a write has hung for `bookkeeperClientTimeoutInSeconds`, so start it again afterwards.'
          runbook_url: docs/operating/runbooks.md#hulseserverstalled
  - name: hulse-metadata
    rules:
      - alert: HulseMetadataStoreUnreachable
        expr: >-
          max without (condition) (hulse_condition{condition="HulseMetadataStoreUnreachable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.server }} has no contact with the metadata store.'
          description: 'Open topics are served for a while. No other topic opens or moves, no ledger is created, and no server can start. Start a majority of the members of etcd or ZooKeeper. If they run, check the network, their certificates and the credentials. Hulse reconnects by itself.'
          runbook_url: docs/operating/runbooks.md#hulsemetadatastoreunreachable

      - alert: HulseEtcdMemberDown
        expr: >-
          max by (cluster, member) (hulse_condition{condition="HulseEtcdMemberDown"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'The etcd member {{ $labels.member }} does not serve.'
          description: 'The others still do, but the loss of another may stop the store. Hulse knows only the members in its `metadataStoreUrl`. Start the member. If its data is lost, replace it with `etcdctl member remove` and `etcdctl member add`. If it is meant to be gone, take it out of `metadataStoreUrl`.'
          runbook_url: docs/operating/runbooks.md#hulseetcdmemberdown

      - alert: HulseEtcdOutdated
        expr: >-
          max by (cluster, member) (hulse_condition{condition="HulseEtcdOutdated"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'The etcd member {{ $labels.member }} runs a release with known defects.'
          description: 'It can corrupt its data if it gets a snapshot while it is defragmented, and can renew a lease that was revoked. Hulse defragments a full etcd, and its sessions are leases. Upgrade the members one at a time, to at least 3.4.38, 3.5.23 or 3.6.5.'
          runbook_url: docs/operating/runbooks.md#hulseetcdoutdated

      - alert: HulseMetadataStoreOpen
        expr: >-
          max without (condition) (hulse_condition{condition="HulseMetadataStoreOpen"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'The metadata store of {{ $labels.server }} admits clients without credentials.'
          description: 'Whoever reaches the store can read the key of the bookie ports, and can gain all rights by writing to it. Name credentials in `metadataStoreConfigPath` on all servers, and then make the store demand them.'
          runbook_url: docs/operating/runbooks.md#hulsemetadatastoreopen

      - alert: HulseEtcdCompactionRefused
        expr: >-
          max without (condition) (hulse_condition{condition="HulseEtcdCompactionRefused"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'etcd does not let {{ $labels.server }} compact its history.'
          description: 'A recent etcd lets only the role `root` compact. Unless etcd does it by itself, the history grows until the store is full. Run etcd with `--auto-compaction-retention=15m` and set `etcdCompactionEnabled=false`, or run `etcdctl user grant-role USER root`.'
          runbook_url: docs/operating/runbooks.md#hulseetcdcompactionrefused

      - alert: HulseMetadataStoreFilling
        expr: >-
          max by (cluster) (100 * hulse_metadata_store_used_bytes / hulse_metadata_store_quota_bytes) > 75
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'etcd has used {{ $value | printf "%.0f" }} % of its quota.'
          description: 'A full etcd refuses writes, and no server can start. If the log says that Hulse does not compact its history, run etcd with `--auto-compaction-retention=15m`, or set `etcdCompactionEnabled=true`. Otherwise raise its `--quota-backend-bytes`.'
          runbook_url: docs/operating/runbooks.md#hulsemetadatastorefilling

      - alert: HulseMetadataStoreFilling
        expr: >-
          max by (cluster) (100 * hulse_metadata_store_used_bytes / hulse_metadata_store_quota_bytes) > 90
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'etcd has used {{ $value | printf "%.0f" }} % of its quota.'
          description: 'A full etcd refuses writes, and no server can start. If the log says that Hulse does not compact its history, run etcd with `--auto-compaction-retention=15m`, or set `etcdCompactionEnabled=true`. Otherwise raise its `--quota-backend-bytes`.'
          runbook_url: docs/operating/runbooks.md#hulsemetadatastorefilling

      - alert: HulseMetadataStoreFullSoon
        expr: >-
          min by (cluster) (hulse_metadata_store_seconds_until_full) < 2592000
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: 'etcd will be full in {{ $value | humanizeDuration }} at the present rate.'
          description: 'A full etcd refuses writes, and no server can start. If the log says that Hulse does not compact its history, run etcd with `--auto-compaction-retention=15m`, or set `etcdCompactionEnabled=true`. Otherwise raise its `--quota-backend-bytes`.'
          runbook_url: docs/operating/runbooks.md#hulsemetadatastorefullsoon

      - alert: HulseMetadataStoreFullSoon
        expr: >-
          min by (cluster) (hulse_metadata_store_seconds_until_full) < 259200
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: 'etcd will be full in {{ $value | humanizeDuration }} at the present rate.'
          description: 'A full etcd refuses writes, and no server can start. If the log says that Hulse does not compact its history, run etcd with `--auto-compaction-retention=15m`, or set `etcdCompactionEnabled=true`. Otherwise raise its `--quota-backend-bytes`.'
          runbook_url: docs/operating/runbooks.md#hulsemetadatastorefullsoon
  - name: hulse-storage
    rules:
      - alert: HulseDiskFull
        expr: >-
          min by (cluster, instance) (hulse_disk_seconds_until_full) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is full.'
          description: 'It takes no new messages. Reading, acknowledging and deleting still work. Consume or clear the largest backlogs, delete topics, or enlarge the disk. Writes resume by themselves. `hulse admin messages holders TOPIC` shows what keeps a topic''s data.'
          runbook_url: docs/operating/runbooks.md#hulsediskfull

      - alert: HulseBookieDiskFilling
        expr: >-
          max by (cluster, instance) ({__name__=~"bookie_ledger_dir_.+_usage"}) > 75
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is {{ $value | printf "%.0f" }} % full.'
          description: 'A node or bookie takes no more entries at `diskUsageThreshold`, 95 % by default. Drain backlogs, shorten retention, offload to tiered storage, or add disks or nodes.'
          runbook_url: docs/operating/runbooks.md#hulsebookiediskfilling

      - alert: HulseBookieDiskFilling
        expr: >-
          max by (cluster, instance) ({__name__=~"bookie_ledger_dir_.+_usage"}) > 90
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is {{ $value | printf "%.0f" }} % full.'
          description: 'A node or bookie takes no more entries at `diskUsageThreshold`, 95 % by default. Drain backlogs, shorten retention, offload to tiered storage, or add disks or nodes.'
          runbook_url: docs/operating/runbooks.md#hulsebookiediskfilling

      - alert: HulseDiskFullSoon
        expr: >-
          (min by (cluster, instance) (hulse_disk_seconds_until_full) > 0) < 604800
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: 'The disk of {{ $labels.instance }} will be full in {{ $value | humanizeDuration }} at the present rate.'
          description: 'It then takes no more entries. Drain backlogs, shorten retention, offload to tiered storage, or add disks or nodes.'
          runbook_url: docs/operating/runbooks.md#hulsediskfullsoon

      - alert: HulseDiskFullSoon
        expr: >-
          (min by (cluster, instance) (hulse_disk_seconds_until_full) > 0) < 86400
        for: 30m
        labels: { severity: critical }
        annotations:
          summary: 'The disk of {{ $labels.instance }} will be full in {{ $value | humanizeDuration }} at the present rate.'
          description: 'It then takes no more entries. Drain backlogs, shorten retention, offload to tiered storage, or add disks or nodes.'
          runbook_url: docs/operating/runbooks.md#hulsediskfullsoon

      - alert: HulseStandaloneReadOnly
        expr: >-
          hulse_log_read_only == 1 unless on (cluster, instance) hulse_node_caught_up
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'The standalone server {{ $labels.instance }} accepts no messages.'
          description: 'Its disk is full or failing, and its log says which. Free space by deleting topics or clearing backlogs, or replace the disk.'
          runbook_url: docs/operating/runbooks.md#hulsestandalonereadonly

      - alert: HulseBookieNotWritable
        expr: >-
          bookie_SERVER_STATUS < 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} takes no new entries.'
          description: 'It is read-only because of a full or failed disk, a removal or a setting, or it is not registered in the metadata store. Its log names the cause. Free space, replace the disk, or restore the connection to the store.'
          runbook_url: docs/operating/runbooks.md#hulsebookienotwritable

      - alert: HulseTooFewWritableBookies
        expr: >-
          max by (cluster) (hulse_condition{condition="HulseTooFewWritableBookies"}) or
          (sum by (cluster) (bookie_SERVER_STATUS == bool 1) < 2
          unless on (cluster) (hulse_open_conditions and on (cluster, instance) pulsar_version_info))
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Too few bookies are writable for a new ledger.'
          description: 'Publishing stops. Bring back the nodes or bookies that are down or read-only, or add new ones.'
          runbook_url: docs/operating/runbooks.md#hulsetoofewwritablebookies

      - alert: HulseBookiesUnreachable
        expr: >-
          max without (condition) (hulse_condition{condition="HulseBookiesUnreachable"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.broker }} reaches too few of the writable bookies.'
          description: 'It cannot store messages. If another broker can, it hands its topics over. Check the network to the bookies, and that they are not frozen. With TLS, check their certificates and that the broker trusts them.'
          runbook_url: docs/operating/runbooks.md#hulsebookiesunreachable

      - alert: HulseLedgersUnderReplicated
        expr: >-
          max by (cluster) (hulse_condition{condition="HulseLedgersUnderReplicated"}) or
          sum by (cluster) (increase(auditor_NUM_UNDER_REPLICATED_LEDGERS[1h])
          unless on (job, instance) hulse_open_conditions) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'Replicas of {{ $value | humanize }} ledgers are missing.'
          description: 'These ledgers survive fewer failures until auto-recovery has copied them. Bring back the lost node or bookie, or add one. If the list of `hulse shell listunderreplicated` does not shrink then, run `hulse verify --replicas NAMESPACE`.'
          runbook_url: docs/operating/runbooks.md#hulseledgersunderreplicated

      - alert: HulseLedgersUnderReplicated
        expr: >-
          max by (cluster) (hulse_condition{condition="HulseLedgersUnderReplicated"}) or
          sum by (cluster) (increase(auditor_NUM_UNDER_REPLICATED_LEDGERS[1h])
          unless on (job, instance) hulse_open_conditions) > 0
        for: 6h
        labels: { severity: critical }
        annotations:
          summary: 'Replicas of {{ $value | humanize }} ledgers are missing.'
          description: 'These ledgers survive fewer failures until auto-recovery has copied them. Bring back the lost node or bookie, or add one. If the list of `hulse shell listunderreplicated` does not shrink then, run `hulse verify --replicas NAMESPACE`.'
          runbook_url: docs/operating/runbooks.md#hulseledgersunderreplicated

      - alert: HulseReplicaLagging
        expr: >-
          max by (cluster, instance) (avg_over_time(hulse_missing_replica_bytes[5m])) > 1048576
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'The node {{ $labels.instance }} lacks {{ $value | humanize1024 }}B of confirmed messages.'
          description: 'These messages have one replica fewer until the node has copied them. `hulse node status` shows the time left. If the amount does not fall, give the node a faster disk or network, or set `maxReplicaLagBytes`.'
          runbook_url: docs/operating/runbooks.md#hulsereplicalagging

      - alert: HulseGarbageCollectionStopped
        expr: >-
          hulse_garbage_stopped == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: 'The bookie {{ $labels.instance }} does not free the space of deleted ledgers.'
          description: 'Its garbage collection fails, so its disks will fill. Its log names the cause. Check the metadata store, and `gcMaxShareOfLedgersAtOnce` if you have set it.'
          runbook_url: docs/operating/runbooks.md#hulsegarbagecollectionstopped

      - alert: HulseTopicCompactionFailed
        expr: >-
          hulse_topics_with_failed_compaction > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'The last compaction of {{ $value | humanize }} topics on {{ $labels.instance }} has failed.'
          description: 'The topic grows until a compaction succeeds. The broker''s log has its name and the cause under `cannot compact the topic`. Remove the cause, and run `hulse admin topics compact`.'
          runbook_url: docs/operating/runbooks.md#hulsetopiccompactionfailed

      - alert: HulseMessagesPossiblyLost
        expr: >-
          hulse_topics_with_possible_loss > 0
        for: 0m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value | humanize }} topics on {{ $labels.instance }} may have lost messages that were confirmed from memory.'
          description: 'Several bookies crashed while the topic had a write cache. A loaded topic counts for a day after that was noticed. `hulse health` names the topic, and `hulse admin topics stats` gives the last message that was kept under `writeCache`. Send the later ones again.'
          runbook_url: docs/operating/runbooks.md#hulsemessagespossiblylost
  - name: hulse-subscriptions
    rules:
      - alert: HulseBacklogHigh
        expr: >-
          max by (cluster, namespace, topic, subscription) (last_over_time(pulsar_subscription_back_log_no_delayed[5m])
          or last_over_time(hulse_condition{condition="HulseBacklogHigh"}[5m])) > 5000
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.subscription }} on {{ $labels.topic }} is {{ $value | humanize }} messages behind.'
          description: 'Its consumers are absent, stuck or too slow. Delayed messages do not count. Check them with `hulse lag` and `hulse admin topics stats`. Start or add consumers, or delete the subscription if nobody needs it.'
          runbook_url: docs/operating/runbooks.md#hulsebackloghigh

      - alert: HulseBacklogHigh
        expr: >-
          max by (cluster, namespace, topic, subscription) (last_over_time(pulsar_subscription_back_log_no_delayed[5m])
          or last_over_time(hulse_condition{condition="HulseBacklogHigh"}[5m])) > 100000
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.subscription }} on {{ $labels.topic }} is {{ $value | humanize }} messages behind.'
          description: 'Its consumers are absent, stuck or too slow. Delayed messages do not count. Check them with `hulse lag` and `hulse admin topics stats`. Start or add consumers, or delete the subscription if nobody needs it.'
          runbook_url: docs/operating/runbooks.md#hulsebackloghigh

      - alert: HulseBacklogSizeHigh
        expr: >-
          max by (cluster, namespace, topic) (last_over_time(pulsar_storage_backlog_size[5m])) > 5368709120
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'The backlog of {{ $labels.topic }} takes {{ $value | humanize1024 }}B.'
          description: 'This space cannot be freed until every subscription has acknowledged the messages. Find the slowest one with `hulse lag`, and drain or delete it. A backlog quota or a TTL bounds the growth.'
          runbook_url: docs/operating/runbooks.md#hulsebacklogsizehigh

      - alert: HulseBacklogSizeHigh
        expr: >-
          max by (cluster, namespace, topic) (last_over_time(pulsar_storage_backlog_size[5m])) > 21474836480
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: 'The backlog of {{ $labels.topic }} takes {{ $value | humanize1024 }}B.'
          description: 'This space cannot be freed until every subscription has acknowledged the messages. Find the slowest one with `hulse lag`, and drain or delete it. A backlog quota or a TTL bounds the growth.'
          runbook_url: docs/operating/runbooks.md#hulsebacklogsizehigh

      - alert: HulseBacklogNearTimeQuota
        expr: >-
          max by (cluster, namespace, topic)
          (last_over_time(pulsar_storage_backlog_age_seconds[5m])
          / (last_over_time(pulsar_storage_backlog_quota_limit_time[5m]) > 0)) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'The backlog of {{ $labels.topic }} is at {{ $value | humanizePercentage }} of its time quota.'
          description: 'At the quota, producers are blocked or refused, or unread messages are dropped, as its policy says. Find the slowest subscription with `hulse lag` and drain it, or raise the quota.'
          runbook_url: docs/operating/runbooks.md#hulsebacklogneartimequota

      - alert: HulseBacklogNearTimeQuota
        expr: >-
          max by (cluster, namespace, topic)
          (last_over_time(pulsar_storage_backlog_age_seconds[5m])
          / (last_over_time(pulsar_storage_backlog_quota_limit_time[5m]) > 0)) > 0.8
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: 'The backlog of {{ $labels.topic }} is at {{ $value | humanizePercentage }} of its time quota.'
          description: 'At the quota, producers are blocked or refused, or unread messages are dropped, as its policy says. Find the slowest subscription with `hulse lag` and drain it, or raise the quota.'
          runbook_url: docs/operating/runbooks.md#hulsebacklogneartimequota

      - alert: HulseBacklogNearSizeQuota
        expr: >-
          max by (cluster, namespace, topic)
          (last_over_time(pulsar_storage_backlog_size[5m])
          / (last_over_time(pulsar_storage_backlog_quota_limit[5m]) > 0)) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'The backlog of {{ $labels.topic }} is at {{ $value | humanizePercentage }} of its size quota.'
          description: 'At the quota, producers are blocked or refused, or unread messages are dropped, as its policy says. Find the slowest subscription with `hulse lag` and drain it, or raise the quota.'
          runbook_url: docs/operating/runbooks.md#hulsebacklognearsizequota

      - alert: HulseBacklogNearSizeQuota
        expr: >-
          max by (cluster, namespace, topic)
          (last_over_time(pulsar_storage_backlog_size[5m])
          / (last_over_time(pulsar_storage_backlog_quota_limit[5m]) > 0)) > 0.8
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: 'The backlog of {{ $labels.topic }} is at {{ $value | humanizePercentage }} of its size quota.'
          description: 'At the quota, producers are blocked or refused, or unread messages are dropped, as its policy says. Find the slowest subscription with `hulse lag` and drain it, or raise the quota.'
          runbook_url: docs/operating/runbooks.md#hulsebacklognearsizequota

      - alert: HulseUnackedMessagesHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (pulsar_subscription_unacked_messages / clamp(pulsar_subscription_consumers_count * 50000, 50000, 200000)) > 0.5
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.subscription }} on {{ $labels.topic }} is at {{ $value | humanizePercentage }} of the default limit of unacknowledged messages.'
          description: 'Consumers receive messages and do not acknowledge them. Delivery stops at the limit. Find the consumer with `hulse admin topics stats`, and make it acknowledge every message, positively or negatively.'
          runbook_url: docs/operating/runbooks.md#hulseunackedmessageshigh

      - alert: HulseUnackedMessagesHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (pulsar_subscription_unacked_messages / clamp(pulsar_subscription_consumers_count * 50000, 50000, 200000)) > 0.9
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.subscription }} on {{ $labels.topic }} is at {{ $value | humanizePercentage }} of the default limit of unacknowledged messages.'
          description: 'Consumers receive messages and do not acknowledge them. Delivery stops at the limit. Find the consumer with `hulse admin topics stats`, and make it acknowledge every message, positively or negatively.'
          runbook_url: docs/operating/runbooks.md#hulseunackedmessageshigh

      - alert: HulseSubscriptionBlocked
        expr: >-
          max by (cluster, namespace, topic, subscription) (pulsar_subscription_blocked_on_unacked_messages) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Delivery to {{ $labels.subscription }} on {{ $labels.topic }} has stopped.'
          description: 'The subscription has reached its limit of unacknowledged messages. Fix or restart the consumers that do not acknowledge, or raise `maxUnackedMessagesPerSubscription`.'
          runbook_url: docs/operating/runbooks.md#hulsesubscriptionblocked

      - alert: HulseRedeliveryHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (pulsar_subscription_msg_rate_redeliver / (pulsar_subscription_msg_rate_out >= 100 / 60)) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the deliveries to {{ $labels.subscription }} on {{ $labels.topic }} are redeliveries.'
          description: 'Consumers reject messages or exceed their acknowledgement timeout. Read their logs. Raise the timeout, or set a dead letter policy for messages that always fail.'
          runbook_url: docs/operating/runbooks.md#hulseredeliveryhigh

      - alert: HulseRedeliveryHigh
        expr: >-
          max by (cluster, namespace, topic, subscription)
          (pulsar_subscription_msg_rate_redeliver / (pulsar_subscription_msg_rate_out >= 100 / 60)) > 0.25
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the deliveries to {{ $labels.subscription }} on {{ $labels.topic }} are redeliveries.'
          description: 'Consumers reject messages or exceed their acknowledgement timeout. Read their logs. Raise the timeout, or set a dead letter policy for messages that always fail.'
          runbook_url: docs/operating/runbooks.md#hulseredeliveryhigh

      - alert: HulseDeadLettersUnread
        expr: >-
          max without (condition) (hulse_condition{condition="HulseDeadLettersUnread"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.topic }} has {{ $value | humanize }} entries of dead letters that nobody reads.'
          description: 'Consumers have given up on these messages. Without a subscription, they are deleted after `deadLetterRetentionDays`. Look at them with `hulse admin messages dead-letters`. Then replay or consume them, with a subscription at the earliest position, or delete the topic.'
          runbook_url: docs/operating/runbooks.md#hulsedeadlettersunread

      - alert: HulseDelaysExceedTtl
        expr: >-
          max without (condition) (hulse_condition{condition="HulseDelaysExceedTtl"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.topic }} has a message that is delayed by {{ $value | humanizeDuration }}, which is longer than its TTL.'
          description: 'Such messages expire before they are due, and are never delivered. Raise the TTL above the longest delay, or remove it.'
          runbook_url: docs/operating/runbooks.md#hulsedelaysexceedttl

      - alert: HulseKafkaLagHigh
        expr: >-
          max by (cluster, tenant, group, topic) (kop_server_GROUP_LAG) > 5000
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'The Kafka group {{ $labels.group }} on {{ $labels.topic }} is {{ $value | humanize }} records behind.'
          description: 'Retention deletes records whether the group has read them or not. `hulse admin kafka describe-group` shows its members and partitions. Add consumers, or delete the group if nobody needs it.'
          runbook_url: docs/operating/runbooks.md#hulsekafkalaghigh

      - alert: HulseKafkaLagHigh
        expr: >-
          max by (cluster, tenant, group, topic) (kop_server_GROUP_LAG) > 100000
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: 'The Kafka group {{ $labels.group }} on {{ $labels.topic }} is {{ $value | humanize }} records behind.'
          description: 'Retention deletes records whether the group has read them or not. `hulse admin kafka describe-group` shows its members and partitions. Add consumers, or delete the group if nobody needs it.'
          runbook_url: docs/operating/runbooks.md#hulsekafkalaghigh

      - alert: HulseKafkaGroupStalled
        expr: >-
          max by (cluster, tenant, group, topic, reason) (hulse_kafka_group_stalled_seconds) > 300
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'The Kafka group {{ $labels.group }} stands still on {{ $labels.topic }}: {{ $labels.reason }}.'
          description: 'Its lag grows until the cause is removed. Its page in the console explains the reason, and names the partition and the member or transaction.'
          runbook_url: docs/operating/runbooks.md#hulsekafkagroupstalled

      - alert: HulseTenantNearLimit
        expr: >-
          max by (cluster, tenant, resource)
          (hulse_tenant_usage{resource=~"storageBytes|connections|topics"} / (hulse_tenant_limit > 0)) > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'Tenant {{ $labels.tenant }} is at {{ $value | humanizePercentage }} of its limit {{ $labels.resource }}.'
          description: 'At the limit, its producers, new connections or new topics are refused. Have the tenant consume or delete, or raise the limit with `hulse admin tenants set-limits`.'
          runbook_url: docs/operating/runbooks.md#hulsetenantnearlimit

      - alert: HulseTenantNearLimit
        expr: >-
          max by (cluster, tenant, resource)
          (hulse_tenant_usage{resource=~"storageBytes|connections|topics"} / (hulse_tenant_limit > 0)) > 0.99
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Tenant {{ $labels.tenant }} is at {{ $value | humanizePercentage }} of its limit {{ $labels.resource }}.'
          description: 'At the limit, its producers, new connections or new topics are refused. Have the tenant consume or delete, or raise the limit with `hulse admin tenants set-limits`.'
          runbook_url: docs/operating/runbooks.md#hulsetenantnearlimit

      - alert: HulseTenantRateLimited
        expr: >-
          max by (cluster, tenant, resource) (hulse_tenant_limit_reached{resource=~".*Rate.*"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: 'The clients of tenant {{ $labels.tenant }} wait for its limit {{ $labels.resource }}.'
          description: 'Its producers or consumers fall behind. Find the busiest topics in the console, or raise the limit with `hulse admin tenants set-limits`.'
          runbook_url: docs/operating/runbooks.md#hulsetenantratelimited

      - alert: HulseTenantWaitsForBuffer
        expr: >-
          max by (cluster, tenant) (rate(hulse_publish_buffer_wait_seconds_total{tenant!=""}[5m])) > 0.9
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'The publishers of tenant {{ $labels.tenant }} wait for the publish buffer.'
          description: 'A backlog quota, a rate limit or a lack of bookies blocks one of its topics, or it publishes faster than the disks write. `hulse admin tenants usage` shows its limits, and the other open conditions name the topic.'
          runbook_url: docs/operating/runbooks.md#hulsetenantwaitsforbuffer
  - name: hulse-latency
    rules:
      - alert: HulsePublishLatencyP99High
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > 0.05
          and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '1 % of the publishes on {{ $labels.instance }} take about {{ $value | humanizeDuration }} or longer.'
          description: 'Producers wait this long for their receipts. If the bookies'' add latency is high too, check their disks. Otherwise check the broker''s CPU and its network to the bookies. On a standalone server, check its disk.'
          runbook_url: docs/operating/runbooks.md#hulsepublishlatencyp99high

      - alert: HulsePublishLatencyP99High
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > 0.2
          and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: '1 % of the publishes on {{ $labels.instance }} take about {{ $value | humanizeDuration }} or longer.'
          description: 'Producers wait this long for their receipts. If the bookies'' add latency is high too, check their disks. Otherwise check the broker''s CPU and its network to the bookies. On a standalone server, check its disk.'
          runbook_url: docs/operating/runbooks.md#hulsepublishlatencyp99high

      - alert: HulsePublishLatencyP95High
        expr: >-
          histogram_quantile(0.95, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > 0.02
          and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '5 % of the publishes on {{ $labels.instance }} take about {{ $value | humanizeDuration }} or longer.'
          description: 'Producers wait this long for their receipts. If the bookies'' add latency is high too, check their disks. Otherwise check the broker''s CPU and its network to the bookies. On a standalone server, check its disk.'
          runbook_url: docs/operating/runbooks.md#hulsepublishlatencyp95high

      - alert: HulsePublishLatencyP95High
        expr: >-
          histogram_quantile(0.95, sum by (cluster, instance, le) (rate(hulse_publish_latency_seconds_bucket[5m]))) > 0.1
          and on (cluster, instance) rate(hulse_publish_latency_seconds_count[5m]) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: '5 % of the publishes on {{ $labels.instance }} take about {{ $value | humanizeDuration }} or longer.'
          description: 'Producers wait this long for their receipts. If the bookies'' add latency is high too, check their disks. Otherwise check the broker''s CPU and its network to the bookies. On a standalone server, check its disk.'
          runbook_url: docs/operating/runbooks.md#hulsepublishlatencyp95high

      - alert: HulseReadLatencyP99High
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_read_latency_seconds_bucket[5m]))) > 0.02
          and on (cluster, instance) sum by (cluster, instance) (rate(hulse_read_latency_seconds_count[5m])) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '1 % of the reads from storage on {{ $labels.instance }} take about {{ $value | humanizeDuration }} or longer.'
          description: 'Consumers that are behind the entry cache catch up slowly. The label `namespace` of `hulse_read_latency_seconds` shows whose reads are slow. Check the bookies'' disks, or tiered storage.'
          runbook_url: docs/operating/runbooks.md#hulsereadlatencyp99high

      - alert: HulseReadLatencyP99High
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_read_latency_seconds_bucket[5m]))) > 0.1
          and on (cluster, instance) sum by (cluster, instance) (rate(hulse_read_latency_seconds_count[5m])) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: '1 % of the reads from storage on {{ $labels.instance }} take about {{ $value | humanizeDuration }} or longer.'
          description: 'Consumers that are behind the entry cache catch up slowly. The label `namespace` of `hulse_read_latency_seconds` shows whose reads are slow. Check the bookies'' disks, or tiered storage.'
          runbook_url: docs/operating/runbooks.md#hulsereadlatencyp99high

      - alert: HulseMetadataLatencyHigh
        expr: >-
          histogram_quantile(0.99, sum by (cluster, instance, le) (rate(hulse_metadata_latency_seconds_bucket[5m]))) > 0.5
          and on (cluster, instance) sum by (cluster, instance) (rate(hulse_metadata_latency_seconds_count[5m])) * 60 >= 100
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '1 % of the metadata calls of {{ $labels.instance }} take about {{ $value | humanizeDuration }} or longer.'
          description: 'Topics open and move slowly, and the session may expire. Check the disks and the network of ZooKeeper or etcd.'
          runbook_url: docs/operating/runbooks.md#hulsemetadatalatencyhigh

      - alert: HulseWritesOverOneSecond
        expr: >-
          sum by (cluster, namespace, topic) (pulsar_storage_write_latency_overflow) > 0
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: 'Writes to {{ $labels.topic }} keep taking more than a second.'
          description: 'Producers are likely to time out. The server shows this once it has lasted five minutes. Find the topic''s bookies with `hulse admin topics stats-internal`, and check their disks and network. On a standalone server, check its disk.'
          runbook_url: docs/operating/runbooks.md#hulsewritesoveronesecond

      - alert: HulseBookieAddLatencyHigh
        expr: >-
          bookkeeper_server_ADD_ENTRY_REQUEST{success="true", quantile="0.99"} > 100
          and on (cluster, instance) rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '1 % of the writes on the bookie {{ $labels.instance }} take over {{ $value | printf "%.0f" }} ms.'
          description: 'This bookie slows down the producers of its ledgers. If its journal syncs are slow too, check its disk. Otherwise check its CPU, or add bookies.'
          runbook_url: docs/operating/runbooks.md#hulsebookieaddlatencyhigh

      - alert: HulseBookieAddLatencyHigh
        expr: >-
          bookkeeper_server_ADD_ENTRY_REQUEST{success="true", quantile="0.99"} > 500
          and on (cluster, instance) rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: '1 % of the writes on the bookie {{ $labels.instance }} take over {{ $value | printf "%.0f" }} ms.'
          description: 'This bookie slows down the producers of its ledgers. If its journal syncs are slow too, check its disk. Otherwise check its CPU, or add bookies.'
          runbook_url: docs/operating/runbooks.md#hulsebookieaddlatencyhigh

      - alert: HulseBookieReadLatencyHigh
        expr: >-
          bookkeeper_server_READ_ENTRY_REQUEST{success="true", quantile="0.99"} > 1000
          and on (cluster, instance) rate(bookkeeper_server_READ_ENTRY_REQUEST_count{success="true"}[5m]) * 60 >= 100
          or on (cluster, instance) hulse_condition{condition="HulseBookieReadLatencyHigh"} > 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '1 % of the reads on the bookie {{ $labels.instance }} take over {{ $value | printf "%.0f" }} ms.'
          description: 'Consumers with a backlog catch up slowly. Check whether the disk is saturated. Limit the dispatch rate of those consumers, or put `ledgerDirectories` on disks of their own.'
          runbook_url: docs/operating/runbooks.md#hulsebookiereadlatencyhigh

      - alert: HulseJournalSyncSlow
        expr: >-
          bookie_journal_JOURNAL_SYNC{success="true", quantile="0.99"} > 20 and on (cluster, instance)
          (rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) or rate(hulse_log_entries_total[5m])) * 60 >= 100
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '1 % of the fsyncs on {{ $labels.instance }} take over {{ $value | printf "%.0f" }} ms.'
          description: 'Every write waits for such an fsync. Check the disk for errors, for throttling by its provider and for other users, or move `journalDirectories` to a faster disk.'
          runbook_url: docs/operating/runbooks.md#hulsejournalsyncslow

      - alert: HulseJournalSyncSlow
        expr: >-
          bookie_journal_JOURNAL_SYNC{success="true", quantile="0.99"} > 100 and on (cluster, instance)
          (rate(bookkeeper_server_ADD_ENTRY_REQUEST_count{success="true"}[5m]) or rate(hulse_log_entries_total[5m])) * 60 >= 100
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: '1 % of the fsyncs on {{ $labels.instance }} take over {{ $value | printf "%.0f" }} ms.'
          description: 'Every write waits for such an fsync. Check the disk for errors, for throttling by its provider and for other users, or move `journalDirectories` to a faster disk.'
          runbook_url: docs/operating/runbooks.md#hulsejournalsyncslow
  - name: hulse-functions
    rules:
      - alert: HulseFunctionFailing
        expr: >-
          max without (condition) (hulse_condition{condition="HulseFunctionFailing"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanize }} instances of the {{ $labels.kind }} {{ $labels.fqfn }} do not work.'
          description: 'They cannot start, keep ending, or cannot reach their target, so their input waits. `hulse admin functions status`, `sources status` or `sinks status` gives the error. Remove its cause; the instances try again by themselves.'
          runbook_url: docs/operating/runbooks.md#hulsefunctionfailing

      - alert: HulseFunctionStopped
        expr: >-
          max without (condition) (hulse_condition{condition="HulseFunctionStopped"}) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: '{{ $value | humanize }} instances of the {{ $labels.kind }} {{ $labels.fqfn }} have been stopped.'
          description: 'Their input waits. A subscription keeps its backlog, and a source''s database may keep its log. Run `hulse admin functions start`, `sources start` or `sinks start`, or delete it if nobody needs it.'
          runbook_url: docs/operating/runbooks.md#hulsefunctionstopped

      - alert: HulseFunctionUserDeleted
        expr: >-
          max without (condition) (hulse_condition{condition="HulseFunctionUserDeleted"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'The {{ $labels.kind }} {{ $labels.fqfn }} has stopped, because its user has been deleted.'
          description: 'Its input waits. A subscription keeps its backlog, and a source''s database may keep its log. Check what it does with `hulse admin functions get`, `sources get` or `sinks get`. Then delete it, or run `update --update-auth-data` as the role that is to take it over.'
          runbook_url: docs/operating/runbooks.md#hulsefunctionuserdeleted

      - alert: HulseFunctionErrors
        expr: >-
          sum by (cluster, fqfn)
          (rate(pulsar_function_user_exceptions_total[5m]) + rate(pulsar_function_system_exceptions_total[5m])) > 10
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'The function {{ $labels.fqfn }} fails {{ $value | humanize }} times a second.'
          description: 'Its input is not processed. Read the latest exceptions with `hulse admin functions status`, then fix the function or its input.'
          runbook_url: docs/operating/runbooks.md#hulsefunctionerrors
  - name: hulse-replication
    rules:
      - alert: HulseReplicationDelayed
        expr: >-
          max by (cluster, namespace, remote_cluster) (pulsar_replication_delay_in_seconds) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.remote_cluster }} is {{ $value | humanizeDuration }} behind in {{ $labels.namespace }}.'
          description: 'The messages of this time are missing there if you fail over. Check the link, the replicator''s dispatch rate limit, and the publish latency of the remote cluster.'
          runbook_url: docs/operating/runbooks.md#hulsereplicationdelayed

      - alert: HulseReplicationDelayed
        expr: >-
          max by (cluster, namespace, remote_cluster) (pulsar_replication_delay_in_seconds) > 600
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.remote_cluster }} is {{ $value | humanizeDuration }} behind in {{ $labels.namespace }}.'
          description: 'The messages of this time are missing there if you fail over. Check the link, the replicator''s dispatch rate limit, and the publish latency of the remote cluster.'
          runbook_url: docs/operating/runbooks.md#hulsereplicationdelayed

      - alert: HulseReplicationDisconnected
        expr: >-
          count by (cluster, namespace, remote_cluster)
          (pulsar_replication_connected_count == 0 and pulsar_replication_backlog > 0)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'Topics of {{ $labels.namespace }} cannot send their messages to {{ $labels.remote_cluster }}.'
          description: 'The replicator is not connected, and the messages pile up here. `hulse admin topics stats` gives the `reason` under `replication`. Restore the link, or correct the remote cluster''s URL or credentials.'
          runbook_url: docs/operating/runbooks.md#hulsereplicationdisconnected
  - name: hulse-balance
    rules:
      - alert: HulseBrokersUnbalanced
        expr: >-
          (max by (cluster) (pulsar_broker_throughput_in and on (cluster, instance) hulse_lb_leader) > 10e6)
          / avg by (cluster) (pulsar_broker_throughput_in) > 1.2
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'The busiest broker of {{ $labels.cluster }} receives {{ $value | humanizePercentage }} of the average.'
          description: 'It will reach its limits before the others. `hulse admin brokers load` says why the balancer moves nothing. If one topic causes the load, give it more partitions.'
          runbook_url: docs/operating/runbooks.md#hulsebrokersunbalanced

      - alert: HulseBundlesMoveOften
        expr: >-
          sum by (cluster) (increase(pulsar_lb_unload_bundle_total[1d])) > 10
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: 'The balancer of {{ $labels.cluster }} moved {{ $value | humanize }} bundles in a day.'
          description: 'Each move makes clients reconnect. `hulse admin brokers load` lists the moves with their reasons. Give busy topics more partitions, so that their load can be spread evenly. A move counts for a day.'
          runbook_url: docs/operating/runbooks.md#hulsebundlesmoveoften

      - alert: HulseBundleHot
        expr: >-
          pulsar_bundle_msg_throughput_in / on (cluster, instance) group_left () (pulsar_broker_throughput_in > 10e6) > 0.25
          and on (cluster, instance) hulse_lb_leader
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.bundle }} has {{ $value | humanizePercentage }} of the traffic into {{ $labels.instance }}.'
          description: 'Moving so large a bundle only moves the overload. This condition needs `exposeBundlesMetricsInPrometheus=true`. Split it with `hulse admin namespaces split-bundle`. If one topic causes the load, give it more partitions.'
          runbook_url: docs/operating/runbooks.md#hulsebundlehot

      - alert: HulseBundleHot
        expr: >-
          pulsar_bundle_msg_throughput_in / on (cluster, instance) group_left () (pulsar_broker_throughput_in > 10e6) > 0.5
          and on (cluster, instance) hulse_lb_leader
        for: 30m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.bundle }} has {{ $value | humanizePercentage }} of the traffic into {{ $labels.instance }}.'
          description: 'Moving so large a bundle only moves the overload. This condition needs `exposeBundlesMetricsInPrometheus=true`. Split it with `hulse admin namespaces split-bundle`. If one topic causes the load, give it more partitions.'
          runbook_url: docs/operating/runbooks.md#hulsebundlehot
