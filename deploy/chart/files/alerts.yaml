# Alerts for Prometheus (`rule_files`). docs/operations/monitor.md explains what to do about each.
# Checked by `promtool check rules alerts.yaml` and `promtool test rules alerts_test.yaml`.
# Targets may have more labels, as in Kubernetes. In a job that is not named kvstore, nodes are recognized by
# their kv_disk_full metric. Clusters are distinguished by job and namespace.
# A machine with several cores has each series once per core, with the label `node`. What they share alerts once.
groups:
  - name: kvstore
    rules:
      - alert: KvstoreNodeDown
        expr: |
          up{job="kvstore"} == 0 or (up == 0 and on (job, instance) last_over_time(kv_disk_full[1d]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"

      # The next four use what the nodes see of each other, so they also fire for a target that has vanished.
      - alert: KvstoreNodeUnreachable
        expr: avg by (job, namespace, peer) (kv_peer_up) < 0.5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} does not answer the other nodes: it is down or cut off"

      - alert: KvstoreLinkBroken
        expr: |
          max without (node) (
            kv_peer_link_up == 0 and on (job, namespace, peer) avg by (job, namespace, peer) (kv_peer_up) >= 0.5
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no working link with {{ $labels.peer }}, which runs"

      - alert: KvstoreShardsLackVoters
        expr: count by (job, namespace) (kv_raft_live_voters < kv_raft_voters)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards run without some of their voters: `kvctl doctor` says why"

      - alert: KvstoreShardsAtRisk
        expr: sum by (job, namespace, kind, domain) (kv_shards_at_risk) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the loss of {{ $labels.kind }} '{{ $labels.domain }}' would stop {{ $value }} shards: `kvctl doctor` has the remedy"

      - alert: KvstoreLeadersAvoidNode
        expr: max by (job, namespace, nodes, reason) (kv_raft_leaders_avoid{reason=~"slow_disk|flapping"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "leaders avoid {{ $labels.nodes }}: {{ $labels.reason }}"

      - alert: KvstoreCoreDown
        expr: kv_core_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "core {{ $labels.node }} of {{ $labels.instance }} does not answer: see the machine's log"

      - alert: KvstoreShardWithoutLeader
        expr: max by (job, namespace, shard) (kv_raft_has_leader) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "shard {{ $labels.shard }} has no leader: its nodes are down or do not reach each other"

      - alert: KvstoreDiskFull
        expr: max without (node) (kv_disk_full) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a nearly full disk"

      - alert: KvstoreDiskFillsUp
        expr: |
          min without (node) (
            predict_linear(kv_disk_free_bytes[6h], 24 * 3600) < 256 * 1024 * 1024 and kv_disk_full == 0
          )
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses writes within a day if its disk goes on filling up"

      - alert: KvstoreReplicaQuarantined
        expr: kv_quarantined_replicas > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has damaged replicas: rebuild them, and look at its disk"

      - alert: KvstoreTabletDamaged
        expr: kv_tablet_damaged > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot rebuild its damaged shard {{ $labels.shard }}: `kvctl doctor` says why"

      - alert: KvstoreDamageFound
        expr: increase(kv_tablet_damage_found_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damaged files: look at its disk"

      - alert: KvstoreScrubOverdue
        expr: kv_scrub_age_seconds > 2 * (kv_scrub_interval_seconds > 0) + 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not finish its scrubs: run `kvctl cluster verify`"

      - alert: KvstoreLogDiskSlow
        expr: |
          histogram_quantile(0.99, rate(kv_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync its log: writes wait"

      - alert: KvstoreNodeBusy
        expr: kv_event_loop_lag_seconds > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has too little CPU: start more nodes"

      - alert: KvstoreReplicaFallsBehind
        expr: kv_raft_replication_lag_entries > 10000 and deriv(kv_raft_replication_lag_entries[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} cannot keep up with shard {{ $labels.shard }}"

      - alert: KvstoreReplicaAppliesLate
        expr: kv_apply_delay_seconds > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} applies the writes of shard {{ $labels.shard }} late: check its CPU and disk"

      - alert: KvstoreLeadersKeepMoving
        expr: |
          increase(kv_raft_leader_changes_total[15m]) > 4 * count without (shard) (kv_raft_has_leader)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees leaders change all the time: too little CPU, or short timeouts"

      - alert: KvstoreReplicasDiffer
        expr: max by (job, namespace, shard) (kv_state_hash_mismatches) > 0
        labels: {severity: critical}
        annotations:
          summary: "replicas of shard {{ $labels.shard }} hold different states: `kvctl doctor` says what to do"

      - alert: KvstoreReplicasDisputed
        expr: max by (job, namespace, shard) (kv_tablet_disputed) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "shard {{ $labels.shard }} is not repaired, because no majority of independent replicas agrees: see `kvctl doctor`, and decide with `kvctl cluster verify SHARD --trust NODE`"

      - alert: KvstoreTransactionStuck
        expr: max by (job, namespace, shard) (kv_txn_oldest_intent_seconds) > 30
        labels: {severity: warning}
        annotations:
          summary: "a transaction holds keys of shard {{ $labels.shard }}: another of its shards has no majority"

      - alert: KvstoreSplitStuck
        expr: |
          max by (job, namespace) (
            (kv_shards < kv_shards_wanted or kv_shards_splitting > 0) and changes(kv_shards[5m]) == 0
          )
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "no shard was split for an hour: `kvctl cluster status` says what the splits wait for"

      # The least lag, because a node that is cut off hears no reports. The alert calls a change reader
      # a follower.
      - alert: KvstoreFollowerLags
        expr: >-
          min by (job, namespace, follower) (
            label_replace(kv_change_reader_lag_seconds, "follower", "$1", "reader", "(.*)")
          ) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the backup or mirror {{ $labels.follower }} can restore no recent moment: see its log, or `kvctl cluster change-readers --retire` it"

      # Seen at the standby's site, so it also fires if the source's site is lost with its Prometheus.
      - alert: KvstoreStandbyLags
        expr: time() - max by (job, namespace) (kv_standby_cut_timestamp_seconds and kv_standby == 1) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the standby has no recent cut: check `kvctl mirror` and the source"

      - alert: KvstoreClosedBySwitchover
        expr: max by (job, namespace) (kv_write_barrier) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the cluster refuses writes: finish or cancel `kvctl cluster switchover`, or stop this old site"

      - alert: KvstoreQuotaNearlyFull
        expr: |
          sum by (job, namespace, quota, unit) (kv_quota_used)
            / max by (job, namespace, quota, unit) (kv_quota_limit) >= 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "quota {{ $labels.quota }} has used over 90 % of its {{ $labels.unit }}: see `kvctl quota ls`"

      - alert: KvstoreRateLimitFull
        expr: sum by (job, namespace, policy) (kv_limit_overflows) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "policy {{ $labels.policy }} has no room to count new callers: raise limits.policy_bytes_max"

      - alert: KvstoreQueueStuck
        expr: max by (job, namespace, queue) (kv_queue_oldest_seconds) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "an item of queue {{ $labels.queue }} has waited over 15 minutes: its workers are down, stuck or too few"

      - alert: KvstoreQueueJobStuck
        expr: max by (job, namespace, queue) (kv_queue_oldest_running_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a job of queue {{ $labels.queue }} has run for over an hour: see `kvctl queue running`"

      - alert: KvstoreQueueDeadLetters
        expr: max by (job, namespace, queue) (kv_queue_items{state="dead"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "queue {{ $labels.queue }} has dead letters: see `kvctl queue dead`"

      - alert: KvstoreFilesRunOut
        expr: |
          (process_open_fds{job="kvstore"} or (process_open_fds and on (job, instance) kv_disk_full))
            / process_max_fds > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has nearly as many files open as it may: raise `ulimit -n`"

      - alert: KvstoreCertificateExpires
        expr: |
          min without (node) (kv_certificate_expires_seconds) < 14 * 86400
            or kvgateway_certificate_expires_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "a certificate or authority of {{ $labels.instance }} expires within 14 days: its log says which"

      - alert: KvstoreCertificateExpiresToday
        expr: |
          min without (node) (kv_certificate_expires_seconds) < 86400
            or kvgateway_certificate_expires_seconds < 86400
        labels: {severity: critical}
        annotations:
          summary: "a certificate or authority of {{ $labels.instance }} expires within a day, or has expired: renew it"
