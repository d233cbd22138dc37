# Alert rules for RobustMQ. They expect the scrape job to be named `robust`. Each runbook_url is relative
# to the repository: prefix it with the address at which you publish the documentation.
groups:
  - name: robustmq
    rules:
      - alert: RobustDown
        expr: up{job="robust"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is down"
          runbook_url: docs/guides/monitor/runbook.md#robustdown
      - alert: RobustNotReady
        expr: robust_ready == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          runbook_url: docs/guides/monitor/runbook.md#robustnotready
      - alert: RobustPublishingRefused
        expr: robust_publishing_blocked == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Publishing is blocked on {{ $labels.instance }}: insufficient disk space or memory"
          runbook_url: docs/guides/monitor/runbook.md#robustpublishingrefused
      - alert: RobustUncleanStop
        expr: robust_alarm{alarm="unclean_stop"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has started again after a crash"
          runbook_url: docs/guides/monitor/runbook.md#robustuncleanstop
      - alert: RobustDiskSpace
        expr: robust_alarm{alarm="disk_space"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          runbook_url: docs/guides/monitor/runbook.md#robustdiskspace
      - alert: RobustBacklog
        expr: robust_alarm{alarm="backlog"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Unconsumed messages of sessions and queues are filling the disk of {{ $labels.instance }}"
          runbook_url: docs/guides/monitor/runbook.md#robustbacklog
      - alert: RobustMemory
        expr: robust_alarm{alarm="memory"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The memory budget of {{ $labels.instance }} is nearly exhausted"
          runbook_url: docs/guides/monitor/runbook.md#robustmemory
      - alert: RobustSlowSyncs
        expr: robust_alarm{alarm="slow_syncs"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Fsync latency is high on {{ $labels.instance }}"
          runbook_url: docs/guides/monitor/runbook.md#robustslowsyncs
      - alert: RobustStoragePoisoned
        expr: robust_alarm{alarm="storage_poisoned"} == 1
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "Storage on {{ $labels.instance }} is read-only after an fsync failure"
          runbook_url: docs/guides/monitor/runbook.md#robuststoragepoisoned
      - alert: RobustStorageDamage
        expr: robust_alarm{alarm="storage_damage"} == 1
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "Stored data on {{ $labels.instance }} is corrupt, truncated or missing"
          runbook_url: docs/guides/monitor/runbook.md#robuststoragedamage
      - alert: RobustObjectTier
        expr: robust_alarm{alarm="object_tier"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot write to the object tier or read from it"
          runbook_url: docs/guides/monitor/runbook.md#robustobjecttier
      - alert: RobustBackupFailed
        expr: robust_alarm{alarm="backup_failed"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The scheduled backups of {{ $labels.instance }} fail"
          runbook_url: docs/guides/monitor/runbook.md#robustbackupfailed
      - alert: RobustClock
        expr: robust_alarm{alarm="clock"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "The system clock of {{ $labels.instance }} is implausible"
          runbook_url: docs/guides/monitor/runbook.md#robustclock
      - alert: RobustSyncDrops
        expr: robust_alarm{alarm="sync_drops"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A site has dropped records"
          runbook_url: docs/guides/monitor/runbook.md#robustsyncdrops
      - alert: RobustSiteSilent
        expr: robust_alarm{alarm="site_silent"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A site has been offline for long"
          runbook_url: docs/guides/monitor/runbook.md#robustsitesilent
      - alert: RobustSiteFailing
        expr: robust_alarm{alarm="site_failing"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A site is denied, or has stopped synchronizing"
          runbook_url: docs/guides/monitor/runbook.md#robustsitefailing
      - alert: RobustSiteAlarm
        expr: robust_alarm{alarm="site_alarm"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A site has an active alarm"
          runbook_url: docs/guides/monitor/runbook.md#robustsitealarm
      - alert: RobustDuplicateSite
        expr: robust_alarm{alarm="duplicate_site"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Several servers use the name of one site"
          runbook_url: docs/guides/monitor/runbook.md#robustduplicatesite
      - alert: RobustReaderStalled
        expr: robust_alarm{alarm="reader_stalled"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A consumer or a queue has a message that is unread for 26 hours"
          runbook_url: docs/guides/monitor/runbook.md#robustreaderstalled
      - alert: RobustNearLimit
        expr: robust_alarm{alarm="near_limit"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A limit will soon remove or refuse the messages of a consumer or a queue"
          runbook_url: docs/guides/monitor/runbook.md#robustnearlimit
      - alert: RobustRecordsLost
        expr: robust_alarm{alarm="records_lost"} == 1
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "Messages were removed before they were read"
          runbook_url: docs/guides/monitor/runbook.md#robustrecordslost
      - alert: RobustDeadLettersBlocked
        expr: robust_alarm{alarm="dead_letters_blocked"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Dead letters wait for a destination that refuses them"
          runbook_url: docs/guides/monitor/runbook.md#robustdeadlettersblocked
      - alert: RobustSerialWork
        expr: robust_alarm{alarm="serial_work"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "One lock or thread limits the throughput of {{ $labels.instance }}"
          runbook_url: docs/guides/monitor/runbook.md#robustserialwork
      - alert: RobustBackgroundDelay
        expr: robust_alarm{alarm="background_delay"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A background job is far behind on {{ $labels.instance }}"
          runbook_url: docs/guides/monitor/runbook.md#robustbackgrounddelay
      - alert: RobustUnknownGaps
        expr: robust_alarm{alarm="unknown_gaps"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A mirror, pipeline or connector of {{ $labels.instance }} can have lost records"
          runbook_url: docs/guides/monitor/runbook.md#robustunknowngaps
      - alert: RobustRuleFailing
        expr: robust_alarm{alarm="rule_failing"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A pipeline or connector of {{ $labels.instance }} cannot deliver its records"
          runbook_url: docs/guides/monitor/runbook.md#robustrulefailing
      - alert: RobustRuleDeadLetters
        expr: robust_alarm{alarm="rule_dead_letters"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A pipeline or connector of {{ $labels.instance }} turns many records into dead letters"
          runbook_url: docs/guides/monitor/runbook.md#robustruledeadletters
      - alert: RobustRuleBacklog
        expr: robust_alarm{alarm="rule_backlog"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A pipeline or connector of {{ $labels.instance }} has a growing backlog"
          runbook_url: docs/guides/monitor/runbook.md#robustrulebacklog
      - alert: RobustMirrorFailing
        expr: robust_alarm{alarm="mirror_failing"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A mirror or a source of {{ $labels.instance }} has stopped copying"
          runbook_url: docs/guides/monitor/runbook.md#robustmirrorfailing
      - alert: RobustAgentFailing
        expr: robust_alarm{alarm="agent_failing"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "An agent of {{ $labels.instance }} fails or misses its tasks"
          runbook_url: docs/guides/monitor/runbook.md#robustagentfailing
      - alert: RobustSilence
        expr: robust_alarm{alarm="silence"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A device or a topic that {{ $labels.instance }} watches is silent"
          runbook_url: docs/guides/monitor/runbook.md#robustsilence
      - alert: RobustCertificate
        expr: robust_alarm{alarm="certificate"} == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires soon"
          runbook_url: docs/guides/monitor/runbook.md#robustcertificate
      - alert: RobustOpenFiles
        expr: robust_alarm{alarm="open_files"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is close to its open file limit"
          runbook_url: docs/guides/monitor/runbook.md#robustopenfiles
      - alert: RobustWorkerHangs
        expr: robust_worker_stall_seconds > 5
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "An I/O worker of {{ $labels.instance }} is stalled"
          runbook_url: docs/guides/monitor/runbook.md#robustworkerhangs
      - alert: RobustStorageStalled
        expr: robust_storage_stalled_seconds > 30
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Storage on {{ $labels.instance }} is stalled"
          runbook_url: docs/guides/monitor/runbook.md#robuststoragestalled
      - alert: RobustGroupBehind
        expr: max by (instance, group, stream) (robust_consumer_group_lag_seconds) > 600
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Group {{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.stream }}"
          runbook_url: docs/guides/monitor/runbook.md#robustgroupbehind
      - alert: RobustQueueGrows
        expr: robust_queue_messages_ready > 10000 and deriv(robust_queue_messages_ready[30m]) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Queue {{ $labels.queue }} holds {{ $value }} messages and is growing"
          runbook_url: docs/guides/monitor/runbook.md#robustqueuegrows
      - alert: RobustSlowReceivers
        expr: sum by (instance, protocol) (rate(robust_dropped_deliveries_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Messages for slow {{ $labels.protocol }} consumers are being dropped"
          runbook_url: docs/guides/monitor/runbook.md#robustslowreceivers
      - alert: RobustDeadLettersLost
        expr: increase(robust_broker_dead_letters_lost_total[15m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "Dead-lettered messages could not be delivered"
          runbook_url: docs/guides/monitor/runbook.md#robustdeadletterslost
      - alert: RobustLoginsRefused
        expr: sum by (instance, protocol) (rate(robust_logins_total{result="rejected"}[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Many {{ $labels.protocol }} logins are rejected"
          runbook_url: docs/guides/monitor/runbook.md#robustloginsrefused
      - alert: RobustDenials
        expr: sum by (instance, protocol) (rate(robust_requests_rejected_total{reason="permission_denied"}[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Many {{ $labels.protocol }} requests fail with permission denied"
          runbook_url: docs/guides/monitor/runbook.md#robustdenials
      - alert: RobustQuorumLost
        expr: robust_alarm{alarm="quorum_lost"} == 1
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no leader and serves no clients"
          runbook_url: docs/guides/monitor/runbook.md#robustquorumlost
      - alert: RobustNodeOffline
        expr: robust_alarm{alarm="node_offline"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A node of the cluster is offline"
          runbook_url: docs/guides/monitor/runbook.md#robustnodeoffline
      - alert: RobustReplicaLag
        expr: robust_alarm{alarm="replica_lag"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A replica is behind the leader, or is still catching up"
          runbook_url: docs/guides/monitor/runbook.md#robustreplicalag
      - alert: RobustShardLeader
        expr: robust_alarm{alarm="shard_leader"} == 1
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "A data shard has no leader, so its partitions are unavailable"
          runbook_url: docs/guides/monitor/runbook.md#robustshardleader
      - alert: RobustRelayBacklog
        expr: robust_alarm{alarm="relay_backlog"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Records wait in one shard because another shard does not take them"
          runbook_url: docs/guides/monitor/runbook.md#robustrelaybacklog
      - alert: RobustMoveStalled
        expr: robust_alarm{alarm="move_stalled"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The move of a partition makes no progress"
          runbook_url: docs/guides/monitor/runbook.md#robustmovestalled
      - alert: RobustStandbyLag
        expr: robust_alarm{alarm="standby_lag"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The standby site is more than 30 seconds behind, or has a faulty node"
          runbook_url: docs/guides/monitor/runbook.md#robuststandbylag
      - alert: RobustSlowNode
        expr: robust_alarm{alarm="slow_node"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The disk or the links of a node are much slower than those of the other nodes"
          runbook_url: docs/guides/monitor/runbook.md#robustslownode
      - alert: RobustClockSkew
        expr: robust_alarm{alarm="clock_skew"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The system clock of a node differs from those of the other nodes"
          runbook_url: docs/guides/monitor/runbook.md#robustclockskew
      - alert: RobustDiscardedWrites
        expr: robust_alarm{alarm="discarded_writes"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A replica has discarded writes that may have been acknowledged"
          runbook_url: docs/guides/monitor/runbook.md#robustdiscardedwrites
      - alert: RobustReplicaFault
        expr: robust_alarm{alarm="replica_fault"} == 1
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "A replica has a full or failed disk, fails to fetch records, or was not admitted"
          runbook_url: docs/guides/monitor/runbook.md#robustreplicafault
