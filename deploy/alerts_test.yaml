# Run by `promtool test rules alerts_test.yaml`. Checks which alerts fire and which must not.
rule_files:
  - alerts.yaml
evaluation_interval: 1m
tests:
  - name: a healthy node fires nothing
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="n1"}', values: "1x240"}
      - {series: 'kv_raft_has_leader{job="kvstore", instance="n1", shard="0"}', values: "1x240"}
      - {series: 'kv_disk_full{job="kvstore", instance="n1"}', values: "0x240"}
      - {series: 'kv_disk_free_bytes{job="kvstore", instance="n1"}', values: "1e11-1000x240"}
      - {series: 'kv_quarantined_replicas{job="kvstore", instance="n1"}', values: "0x240"}
      - {series: 'kv_event_loop_lag_seconds{job="kvstore", instance="n1"}', values: "0.01x240"}
      - {series: 'kv_wal_fsync_duration_seconds_bucket{job="kvstore", instance="n1", le="0.001"}', values: "0+100x240"}
      - {series: 'kv_wal_fsync_duration_seconds_bucket{job="kvstore", instance="n1", le="+Inf"}', values: "0+100x240"}
      - {series: 'kv_raft_leader_changes_total{job="kvstore", instance="n1"}', values: "1x240"}
      - {series: 'process_open_fds{job="kvstore", instance="n1"}', values: "200x240"}
      - {series: 'process_max_fds{job="kvstore", instance="n1"}', values: "20000x240"}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 4h, exp_samples: [{labels: "{}", value: 0}]}

  - name: a core that is down is named, and the disk that the cores share alerts once
    interval: 1m
    input_series:
      - {series: 'kv_core_up{job="kvstore", instance="n1", node="n1"}', values: "1x5"}
      - {series: 'kv_core_up{job="kvstore", instance="n1", node="n1+2"}', values: "0x5"}
      - {series: 'kv_disk_full{job="kvstore", instance="n1", node="n1"}', values: "1x5"}
      - {series: 'kv_disk_full{job="kvstore", instance="n1", node="n1+3"}', values: "1x5"}
    alert_rule_test:
      - alertname: KvstoreCoreDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvstore, instance: n1, node: n1+2}
            exp_annotations:
              summary: "core n1+2 of n1 does not answer: see the machine's log"
      - alertname: KvstoreDiskFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvstore, instance: n1}
            exp_annotations:
              summary: "n1 has a nearly full disk"

  - name: a shard is without a leader only if no node knows one
    interval: 1m
    input_series:
      - {series: 'kv_raft_has_leader{job="kvstore", instance="n1", shard="0"}', values: "0x20"}
      - {series: 'kv_raft_has_leader{job="kvstore", instance="n2", shard="0"}', values: "0x20"}
      - {series: 'kv_raft_has_leader{job="kvstore", instance="n1", shard="1"}', values: "0x20"}
      - {series: 'kv_raft_has_leader{job="kvstore", instance="n2", shard="1"}', values: "1x20"}
    alert_rule_test:
      - alertname: KvstoreShardWithoutLeader
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvstore, shard: "0"}
            exp_annotations:
              summary: "shard 0 has no leader: its nodes are down or do not reach each other"

  - name: a cluster in another namespace hides no shard without a leader
    interval: 1m
    input_series:
      - {series: 'kv_raft_has_leader{job="kvstore", namespace="a", instance="n1", shard="0"}', values: "0x20"}
      - {series: 'kv_raft_has_leader{job="kvstore", namespace="b", instance="n2", shard="0"}', values: "1x20"}
    promql_expr_test:
      - {expr: 'count by (namespace) (ALERTS)', eval_time: 1m, exp_samples: [{labels: '{namespace="a"}', value: 1}]}

  - name: nodes are told from other programs in a job that scrapes all pods
    interval: 1m
    input_series:
      - {series: 'up{job="pods", instance="n1"}', values: "1x5 0x30"}
      - {series: 'kv_disk_full{job="pods", instance="n1"}', values: "0x5 stale"}
      - {series: 'up{job="pods", instance="other"}', values: "1x5 0x30"}
      - {series: 'kv_disk_full{job="pods", instance="n2"}', values: "0x35"}
      - {series: 'process_open_fds{job="pods", instance="n2"}', values: "950x35"}
      - {series: 'process_max_fds{job="pods", instance="n2"}', values: "1000x35"}
      - {series: 'process_open_fds{job="pods", instance="another"}', values: "950x35"}
      - {series: 'process_max_fds{job="pods", instance="another"}', values: "1000x35"}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="KvstoreNodeDown", instance="n1"}', value: 1}
          - {labels: '{alertname="KvstoreFilesRunOut", instance="n2"}', value: 1}

  - name: a full disk is told at once, a filling one a day before
    interval: 1m
    input_series:
      - {series: 'kv_disk_full{job="kvstore", instance="n1"}', values: "1x240"}
      - {series: 'kv_disk_free_bytes{job="kvstore", instance="n1"}', values: "1e8x240"}
      - {series: 'kv_disk_full{job="kvstore", instance="n2"}', values: "0x240"}
      - {series: 'kv_disk_free_bytes{job="kvstore", instance="n2"}', values: "1e10-8000000x240"}
    alert_rule_test:
      - alertname: KvstoreDiskFull
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvstore, instance: n1}
            exp_annotations: {summary: "n1 has a nearly full disk"}
      - alertname: KvstoreDiskFillsUp
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: warning, job: kvstore, instance: n2}
            exp_annotations: {summary: "n2 refuses writes within a day if its disk goes on filling up"}

  - name: a slow log, a busy loop, restless leaders and a node that is gone
    interval: 1m
    input_series:
      - {series: 'up{job="kvstore", instance="n2"}', values: "0x100"}
      - {series: 'kv_wal_fsync_duration_seconds_bucket{job="kvstore", instance="n1", le="0.1"}', values: "0+10x100"}
      - {series: 'kv_wal_fsync_duration_seconds_bucket{job="kvstore", instance="n1", le="0.2"}', values: "0+100x100"}
      - {series: 'kv_wal_fsync_duration_seconds_bucket{job="kvstore", instance="n1", le="+Inf"}', values: "0+100x100"}
      - {series: 'kv_event_loop_lag_seconds{job="kvstore", instance="n1"}', values: "0.5x100"}
      - {series: 'kv_raft_leader_changes_total{job="kvstore", instance="n1"}', values: "0+1x100"}
      - {series: 'kv_raft_has_leader{job="kvstore", instance="n1", shard="0"}', values: "1x100"}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="KvstoreNodeDown"}', value: 1}
          - {labels: '{alertname="KvstoreLogDiskSlow"}', value: 1}
          - {labels: '{alertname="KvstoreNodeBusy"}', value: 1}
          - {labels: '{alertname="KvstoreLeadersKeepMoving"}', value: 1}

  - name: what is damaged, behind, stuck or short of files
    interval: 1m
    input_series:
      - {series: 'kv_quarantined_replicas{job="kvstore", instance="n1"}', values: "1x100"}
      - {series: 'kv_raft_replication_lag_entries{job="kvstore", instance="n1", shard="3", peer="n2"}', values: "20000+100x100"}
      - {series: 'kv_raft_replication_lag_entries{job="kvstore", instance="n1", shard="4", peer="n2"}', values: "20000-100x100"}
      - {series: 'kv_apply_delay_seconds{job="kvstore", instance="n1", shard="3"}', values: "30x100"}
      - {series: 'kv_apply_delay_seconds{job="kvstore", instance="n1", shard="4"}', values: "30x12 0.2x88"}
      - {series: 'kv_state_hash_mismatches{job="kvstore", instance="n1", shard="3"}', values: "1x100"}
      - {series: 'kv_tablet_disputed{job="kvstore", instance="n1", shard="3"}', values: "1x100"}
      - {series: 'kv_txn_oldest_intent_seconds{job="kvstore", instance="n1", shard="3"}', values: "0+15x100"}
      - {series: 'process_open_fds{job="kvstore", instance="n1"}', values: "950x100"}
      - {series: 'process_max_fds{job="kvstore", instance="n1"}', values: "1000x100"}
    promql_expr_test:
      - expr: 'count by (alertname, shard) (ALERTS{alertstate="firing"})'
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="KvstoreReplicaQuarantined"}', value: 1}
          - {labels: '{alertname="KvstoreReplicaFallsBehind", shard="3"}', value: 1}
          - {labels: '{alertname="KvstoreReplicaAppliesLate", shard="3"}', value: 1}
          - {labels: '{alertname="KvstoreReplicasDisputed", shard="3"}', value: 1}
          - {labels: '{alertname="KvstoreReplicasDiffer", shard="3"}', value: 1}
          - {labels: '{alertname="KvstoreTransactionStuck", shard="3"}', value: 1}
          - {labels: '{alertname="KvstoreFilesRunOut"}', value: 1}

  - name: damage that is repaired and that stays; scrubs that are late, on time and off
    interval: 1m
    input_series:
      - {series: 'kv_tablet_damaged{instance="n1", shard="3"}', values: "1x100"}
      - {series: 'kv_tablet_damaged{instance="n2", shard="4"}', values: "0x60 1 0x40"}
      - {series: 'kv_tablet_damage_found_total{instance="n2"}', values: "0x60 1x40"}
      - {series: 'kv_scrub_age_seconds{instance="n1"}', values: "200000x100"}
      - {series: 'kv_scrub_age_seconds{instance="n2"}', values: "90000x100"}
      - {series: 'kv_scrub_age_seconds{instance="n3"}', values: "200000x100"}
      - {series: 'kv_scrub_interval_seconds{instance="n1"}', values: "86400x100"}
      - {series: 'kv_scrub_interval_seconds{instance="n2"}', values: "86400x100"}
      - {series: 'kv_scrub_interval_seconds{instance="n3"}', values: "0x100"}
    promql_expr_test:
      - expr: 'count by (alertname, instance) (ALERTS{alertstate="firing"})'
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="KvstoreTabletDamaged", instance="n1"}', value: 1}
          - {labels: '{alertname="KvstoreDamageFound", instance="n2"}', value: 1}
          - {labels: '{alertname="KvstoreScrubOverdue", instance="n1"}', value: 1}

  - name: splits that stand still and that go on
    interval: 1m
    input_series:
      - {series: 'kv_shards{job="stuck", instance="n1"}', values: "5x70"}
      - {series: 'kv_shards_wanted{job="stuck", instance="n1"}', values: "8x70"}
      - {series: 'kv_shards{job="slow", instance="n1"}', values: "5x30 6x40"}
      - {series: 'kv_shards_wanted{job="slow", instance="n1"}', values: "8x70"}
    promql_expr_test:
      - expr: 'count by (job) (ALERTS{alertname="KvstoreSplitStuck", alertstate="firing"})'
        eval_time: 70m
        exp_samples:
          - {labels: '{job="stuck"}', value: 1}

  - name: a change reader that has died, and one that a single node does not hear of
    interval: 1m
    input_series:
      - {series: 'kv_change_reader_lag_seconds{job="kvstore", instance="n1", reader="dead"}', values: "1+60x10"}
      - {series: 'kv_change_reader_lag_seconds{job="kvstore", instance="n2", reader="dead"}', values: "1+60x10"}
      - {series: 'kv_change_reader_lag_seconds{job="kvstore", instance="n1", reader="alive"}', values: "1x10"}
      - {series: 'kv_change_reader_lag_seconds{job="kvstore", instance="n2", reader="alive"}', values: "1+60x10"}
    promql_expr_test:
      - expr: 'count by (follower) (ALERTS{alertname="KvstoreFollowerLags", alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{follower="dead"}', value: 1}

  - name: a standby without cuts, one that follows, and a cluster that is none
    interval: 1m
    input_series:
      - {series: 'kv_standby{job="kvstore", namespace="stale"}', values: "1x10"}
      - {series: 'kv_standby_cut_timestamp_seconds{job="kvstore", namespace="stale"}', values: "1x10"}
      - {series: 'kv_standby{job="kvstore", namespace="fresh"}', values: "1x10"}
      - {series: 'kv_standby_cut_timestamp_seconds{job="kvstore", namespace="fresh"}', values: "0+60x10"}
      - {series: 'kv_standby{job="kvstore", namespace="source"}', values: "0x10"}
      - {series: 'kv_standby_cut_timestamp_seconds{job="kvstore", namespace="source"}', values: "0x10"}
    promql_expr_test:
      - expr: 'count by (namespace) (ALERTS{alertname="KvstoreStandbyLags", alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{namespace="stale"}', value: 1}

  - name: a switchover that is stuck, and one that was cancelled
    interval: 1m
    input_series:
      - {series: 'kv_write_barrier{job="kvstore", namespace="stuck"}', values: "1x10"}
      - {series: 'kv_write_barrier{job="kvstore", namespace="cancelled"}', values: "1x2 0x8"}
    promql_expr_test:
      - expr: 'count by (namespace) (ALERTS{alertname="KvstoreClosedBySwitchover", alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{namespace="stuck"}', value: 1}

  - name: certificates that end
    interval: 1m
    input_series:
      - {series: 'kv_certificate_expires_seconds{job="kvstore", instance="n1", port="peer"}', values: "2000000x10"}
      - {series: 'kv_certificate_expires_seconds{job="kvstore", instance="n2", port="peer"}', values: "1000000x10"}
      - {series: 'kv_certificate_expires_seconds{job="kvstore", instance="n3", port="client"}', values: "-5x10"}
      - {series: 'kvgateway_certificate_expires_seconds{job="gateway", instance="g1", setting="tls"}', values: "1000x10"}
    promql_expr_test:
      - expr: 'count by (severity, instance) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples:
          - {labels: '{severity="warning", instance="n2"}', value: 1}
          - {labels: '{severity="warning", instance="n3"}', value: 1}
          - {labels: '{severity="warning", instance="g1"}', value: 1}
          - {labels: '{severity="critical", instance="n3"}', value: 1}
          - {labels: '{severity="critical", instance="g1"}', value: 1}

  - name: a quota whose use on all nodes together is near its limit
    interval: 1m
    input_series:
      - {series: 'kv_quota_used{job="kvstore", instance="n1", quota="logs", unit="keys"}', values: "50x10"}
      - {series: 'kv_quota_used{job="kvstore", instance="n2", quota="logs", unit="keys"}', values: "45x10"}
      - {series: 'kv_quota_used{job="kvstore", instance="n1", quota="jobs", unit="keys"}', values: "80x10"}
      - {series: 'kv_quota_limit{job="kvstore", instance="n1", quota="logs", unit="keys"}', values: "100x10"}
      - {series: 'kv_quota_limit{job="kvstore", instance="n2", quota="logs", unit="keys"}', values: "100x10"}
      - {series: 'kv_quota_limit{job="kvstore", instance="n1", quota="jobs", unit="keys"}', values: "100x10"}
    promql_expr_test:
      - expr: 'count by (quota) (ALERTS{alertname="KvstoreQuotaNearlyFull", alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{quota="logs"}', value: 1}

  - name: a policy without room for counters, but not one that has room again
    interval: 1m
    input_series:
      - {series: 'kv_limit_overflows{job="kvstore", instance="n1", policy="sms"}', values: "1x10"}
      - {series: 'kv_limit_overflows{job="kvstore", instance="n2", policy="api"}', values: "9x3 stale"}
    promql_expr_test:
      - expr: 'count by (policy) (ALERTS{alertname="KvstoreRateLimitFull", alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{policy="sms"}', value: 1}

  - name: stuck queues and dead letters, also across a change of leader, but no delayed item
    interval: 1m
    input_series:
      - {series: 'kv_queue_oldest_running_seconds{job="kvstore", instance="n1", queue="hooks"}', values: "4000x4 stale"}
      - {series: 'kv_queue_oldest_running_seconds{job="kvstore", instance="n2", queue="hooks"}', values: "_x5 4300x5"}
      - {series: 'kv_queue_oldest_seconds{job="kvstore", instance="n1", queue="mail"}', values: "901+60x10"}
      - {series: 'kv_queue_items{job="kvstore", instance="n1", queue="bills", state="dead"}', values: "1x10"}
      - {series: 'kv_queue_items{job="kvstore", instance="n1", queue="reminders", state="held"}', values: "1x10"}
    promql_expr_test:
      - expr: 'count by (alertname, queue) (ALERTS{queue!="", alertstate="firing"})'
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="KvstoreQueueJobStuck", queue="hooks"}', value: 1}
          - {labels: '{alertname="KvstoreQueueStuck", queue="mail"}', value: 1}
          - {labels: '{alertname="KvstoreQueueDeadLetters", queue="bills"}', value: 1}

  - name: a zone that keeps the majority of shards is named once
    interval: 1m
    input_series:
      - {series: 'kv_shards_at_risk{job="kvstore", instance="n1", kind="zone", domain="a"}', values: "2x20"}
      - {series: 'kv_shards_at_risk{job="kvstore", instance="n2", kind="zone", domain="a"}', values: "1x20"}
      - {series: 'kv_shards_at_risk{job="kvstore", instance="n2", kind="zone", domain="b"}', values: "_x10 1x10"}
    alert_rule_test:
      - alertname: KvstoreShardsAtRisk
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvstore, kind: zone, domain: a}
            exp_annotations:
              summary: "the loss of zone 'a' would stop 3 shards: `kvctl doctor` has the remedy"

  - name: the other nodes tell a node without a target from a broken link
    interval: 1m
    input_series:
      - {series: 'kv_peer_up{job="kvstore", instance="n1", peer="n3"}', values: "0x9"}
      - {series: 'kv_peer_link_up{job="kvstore", instance="n1", peer="n3"}', values: "0x9"}
      - {series: 'kv_peer_up{job="kvstore", instance="n1", peer="n2"}', values: "1x9"}
      - {series: 'kv_peer_link_up{job="kvstore", instance="n1", peer="n2"}', values: "0x9"}
      - {series: 'kv_raft_voters{job="kvstore", instance="n1", shard="0"}', values: "3x9"}
      - {series: 'kv_raft_live_voters{job="kvstore", instance="n1", shard="0"}', values: "2x9"}
      - {series: 'kv_raft_voters{job="kvstore", instance="n1", shard="1"}', values: "3x9"}
      - {series: 'kv_raft_live_voters{job="kvstore", instance="n1", shard="1"}', values: "2x9"}
      - {series: 'kv_raft_voters{job="kvstore", instance="n1", shard="2"}', values: "3x9"}
      - {series: 'kv_raft_live_voters{job="kvstore", instance="n1", shard="2"}', values: "3x9"}
      - {series: 'kv_raft_leaders_avoid{job="kvstore", instance="n1", nodes="n4", reason="slow_disk"}', values: "1x9"}
      - {series: 'kv_raft_leaders_avoid{job="kvstore", instance="n1", nodes="n5", reason="far"}', values: "1x9"}
    alert_rule_test:
      - alertname: KvstoreNodeUnreachable
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvstore, peer: n3}
            exp_annotations:
              summary: "n3 does not answer the other nodes: it is down or cut off"
      - alertname: KvstoreLinkBroken
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvstore, instance: n1, peer: n2}
            exp_annotations:
              summary: "n1 has no working link with n2, which runs"
      - alertname: KvstoreShardsLackVoters
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvstore}
            exp_annotations:
              summary: "2 shards run without some of their voters: `kvctl doctor` says why"
      - alertname: KvstoreLeadersAvoidNode
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvstore, nodes: n4, reason: slow_disk}
            exp_annotations:
              summary: "leaders avoid n4: slow_disk"
