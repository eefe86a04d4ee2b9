# promtool unit tests of when each alert fires. charts/lint runs them on the rule file, and on the rules that the chart
# renders for a release in namespace `system` that watches all namespaces. scoped_test.yaml covers several releases.
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - name: a healthy service of three replicas fires no alert
    interval: 30s
    input_series:
      - { series: 'lockstep_operator_resource_ready{namespace="system",resource_namespace="apps",resource="kv"}', values: "1x60" }
      - { series: 'lockstep_operator_leader{namespace="system"}', values: "1x60" }
      - { series: 'lockstep_operator_passes_total{namespace="system",result="failed"}', values: "0x40 1x20" }
      - { series: 'lockstep_leader_known{namespace="apps",service="kv",pod="kv-0"}', values: "1x60" }
      - { series: 'lockstep_leader_known{namespace="apps",service="kv",pod="kv-1"}', values: "0x60" }
      - { series: 'lockstep_voters{namespace="apps",service="kv",pod="kv-0"}', values: "3x60" }
      - { series: 'lockstep_ready{namespace="apps",service="kv",pod="kv-0"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="kv",pod="kv-1"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="kv",pod="kv-2"}', values: "1x20 0x10 1x30" }
      - { series: 'lockstep_standbys{namespace="apps",service="kv",pod="kv-0"}', values: "0x60" }
      - { series: 'lockstep_voters_connected{namespace="apps",service="kv",pod="kv-0"}', values: "3x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="kv",pod="kv-0",slot="r1"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="kv",pod="kv-1",slot="r2"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="kv",pod="kv-2",slot="r3"}', values: "1x60" }
      - { series: 'lockstep_is_leader{namespace="apps",service="kv",pod="kv-0"}', values: "1x60" }
      - { series: 'lockstep_failures_tolerated{namespace="apps",service="kv",pod="kv-0"}', values: "1x60" }
      - { series: 'lockstep_failures_tolerated{namespace="apps",service="kv",pod="kv-1"}', values: "0x60" }
      - { series: 'lockstep_fenced{namespace="apps",service="kv",pod="kv-0"}', values: "0x60" }
      - { series: 'lockstep_state_in_doubt{namespace="apps",service="kv",pod="kv-0"}', values: "0x60" }
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="kv-0"}', values: "-7200x60" }
      - { series: 'lockstep_divergences_total{namespace="apps",service="kv",pod="kv-0"}', values: "3x60" }
      - { series: 'lockstep_fences_total{namespace="apps",service="kv",pod="kv-0"}', values: "2x60" }
      - { series: 'lockstep_state_rebuilds_total{namespace="apps",service="kv",pod="kv-0"}', values: "2x60" }
      - { series: 'lockstep_lag_blocks{namespace="apps",service="kv",pod="kv-0"}', values: "2x60" }
      - { series: 'lockstep_leader_changes_total{namespace="apps",service="kv",pod="kv-0"}', values: "1x20 2x40" }
      - { series: 'lockstep_commit_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="0.8192"}', values: "0+100x60" }
      - { series: 'lockstep_commit_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="+Inf"}', values: "0+100x60" }
      - { series: 'lockstep_refusals_total{namespace="apps",service="kv",pod="kv-0",reason="deadline"}', values: "0x30 1x30" }
      - { series: 'lockstep_refusals_total{namespace="apps",service="kv",pod="kv-0",reason="stopping"}', values: "0+50x60" }
      - { series: 'lockstep_requests_total{namespace="apps",service="kv",pod="kv-0",kind="command"}', values: "0+1000x60" }
      - { series: 'lockstep_snapshot_trouble{namespace="apps",service="kv",pod="kv-0"}', values: "0x60" }
      - { series: 'lockstep_wal_sync_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="0.0512"}', values: "0+100x60" }
      - { series: 'lockstep_wal_sync_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="+Inf"}', values: "0+100x60" }
      - { series: 'lockstep_volume_size_bytes{namespace="apps",service="kv",pod="kv-0"}', values: "100x60" }
      - { series: 'lockstep_volume_available_bytes{namespace="apps",service="kv",pod="kv-0"}', values: "60x60" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: [] }

  - name: everything is wrong at once
    interval: 30s
    input_series:
      - { series: 'lockstep_operator_resource_ready{namespace="system",resource_namespace="apps",resource="kv"}', values: "0x60" }
      - { series: 'lockstep_operator_leader{namespace="system"}', values: "0x60" }
      - { series: 'lockstep_operator_passes_total{namespace="system",result="failed"}', values: "0+1x60" }
      - { series: 'lockstep_leader_known{namespace="apps",service="kv",pod="kv-0"}', values: "0x60" }
      - { series: 'lockstep_voters{namespace="apps",service="kv",pod="kv-0"}', values: "3x60" }
      - { series: 'lockstep_standbys{namespace="apps",service="kv",pod="kv-0"}', values: "0x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="kv",pod="kv-0",slot="r1"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="kv",pod="kv-0"}', values: "0x60" }
      # A second service, with two voters left.
      - { series: 'lockstep_voters{namespace="apps",service="two",pod="two-0"}', values: "3x60" }
      - { series: 'lockstep_leader_known{namespace="apps",service="two",pod="two-0"}', values: "1x60" }
      - { series: 'lockstep_standbys{namespace="apps",service="two",pod="two-0"}', values: "0x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="two",pod="two-0",slot="r1"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="two",pod="two-1",slot="r2"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="two",pod="two-0"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="two",pod="two-1"}', values: "1x60" }
      - { series: 'lockstep_is_leader{namespace="apps",service="two",pod="two-0"}', values: "1x60" }
      - { series: 'lockstep_failures_tolerated{namespace="apps",service="two",pod="two-0"}', values: "0x60" }
      - { series: 'lockstep_fenced{namespace="apps",service="kv",pod="kv-0"}', values: "1x60" }
      - { series: 'lockstep_state_in_doubt{namespace="apps",service="kv",pod="kv-0"}', values: "1x60" }
      - { series: 'lockstep_divergences_total{namespace="apps",service="kv",pod="kv-0"}', values: "0x5 1x55" }
      - { series: 'lockstep_lag_blocks{namespace="apps",service="kv",pod="kv-0"}', values: "5000x60" }
      - { series: 'lockstep_leader_changes_total{namespace="apps",service="kv",pod="kv-0"}', values: "0+1x60" }
      - { series: 'lockstep_commit_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="1.6384"}', values: "0+10x60" }
      - { series: 'lockstep_commit_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="3.2768"}', values: "0+100x60" }
      - { series: 'lockstep_commit_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="+Inf"}', values: "0+100x60" }
      - { series: 'lockstep_refusals_total{namespace="apps",service="kv",pod="kv-0",reason="deadline"}', values: "0+30x60" }
      - { series: 'lockstep_requests_total{namespace="apps",service="kv",pod="kv-0",kind="command"}', values: "0+1000x60" }
      - { series: 'lockstep_snapshot_trouble{namespace="apps",service="kv",pod="kv-0"}', values: "1x60" }
      - { series: 'lockstep_wal_sync_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="0.1024"}', values: "0+10x60" }
      - { series: 'lockstep_wal_sync_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="0.2048"}', values: "0+100x60" }
      - { series: 'lockstep_wal_sync_seconds_bucket{namespace="apps",service="kv",pod="kv-0",le="+Inf"}', values: "0+100x60" }
      - { series: 'lockstep_volume_size_bytes{namespace="apps",service="kv",pod="kv-0"}', values: "100x60" }
      - { series: 'lockstep_volume_available_bytes{namespace="apps",service="kv",pod="kv-0"}', values: "10x60" }
    promql_expr_test:
      # Alerts with a `for` clause do not fire immediately.
      - expr: 'ALERTS{alertstate="firing",severity="critical"}'
        eval_time: 30s
        exp_samples:
          - labels: 'ALERTS{alertname="LockstepDiverged",alertstate="firing",namespace="apps",pod="kv-0",service="kv",severity="critical"}'
            value: 1
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 29m
        exp_samples:
          - { labels: '{alertname="LockstepDiverged"}', value: 1 }
          - { labels: '{alertname="LockstepLeaderChanges"}', value: 1 }
          - { labels: '{alertname="LockstepNoLeader"}', value: 1 }
          - { labels: '{alertname="LockstepNotFaultTolerant"}', value: 1 }
          - { labels: '{alertname="LockstepOperatorDown"}', value: 1 }
          - { labels: '{alertname="LockstepReconcileErrors"}', value: 1 }
          - { labels: '{alertname="LockstepReplicaFenced"}', value: 1 }
          - { labels: '{alertname="LockstepReplicaLags"}', value: 1 }
          - { labels: '{alertname="LockstepReplicaMissing"}', value: 2 }
          - { labels: '{alertname="LockstepReplicaNotReady"}', value: 1 }
          - { labels: '{alertname="LockstepRequestsRefused"}', value: 1 }
          - { labels: '{alertname="LockstepRequestsSlow"}', value: 1 }
          - { labels: '{alertname="LockstepServiceNotReady"}', value: 1 }
          - { labels: '{alertname="LockstepSnapshotTrouble"}', value: 1 }
          - { labels: '{alertname="LockstepVolumeFillingUp"}', value: 1 }
          - { labels: '{alertname="LockstepWalSlow"}', value: 1 }

  - name: one replica can neither hide nor invent evidence
    interval: 30s
    input_series:
      - { series: 'lockstep_byzantine_faulty_members{namespace="apps",service="caught",pod="caught-0"}', values: "1x10" }
      - { series: 'lockstep_byzantine_faulty_members{namespace="apps",service="caught",pod="caught-1"}', values: "1x10" }
      - { series: 'lockstep_byzantine_faulty_members{namespace="apps",service="caught",pod="caught-2"}', values: "1x10" }
      - { series: 'lockstep_byzantine_faulty_members{namespace="apps",service="caught",pod="caught-3"}', values: "0x10" }
      - { series: 'lockstep_byzantine_faulty_members{namespace="apps",service="well",pod="well-0"}', values: "0x10" }
      - { series: 'lockstep_byzantine_faulty_members{namespace="apps",service="well",pod="well-1"}', values: "0x10" }
      - { series: 'lockstep_byzantine_faulty_members{namespace="apps",service="well",pod="well-2"}', values: "0x10" }
      - { series: 'lockstep_byzantine_faulty_members{namespace="apps",service="well",pod="well-3"}', values: "9x10" }
    promql_expr_test:
      - expr: 'count by (alertname, service) (ALERTS{alertstate="firing"})'
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="LockstepFaultyReplica",service="caught"}', value: 1 }

  - name: each sign of divergence fires on its own
    interval: 30s
    input_series:
      # Outvoted by a quorum immediately, so only the fence is counted.
      - { series: 'lockstep_fences_total{namespace="apps",service="kv",pod="fenced"}', values: "0x5 1x200" }
      # Found its state unreadable.
      - { series: 'lockstep_state_rebuilds_total{namespace="apps",service="kv",pod="unreadable"}', values: "0x5 1x200" }
      # Had already counted a divergence at its first scrape.
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="young"}', values: "0x200" }
      - { series: 'lockstep_state_rebuilds_total{namespace="apps",service="kv",pod="young"}', values: "_x5 1x200" }
      # Restarted between two scrapes and counted another divergence.
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="again"}', values: "-7200x100 2990x100" }
      - { series: 'lockstep_fences_total{namespace="apps",service="kv",pod="again"}', values: "1x200" }
      # Its count is more than an hour old.
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="old"}', values: "-7200x200" }
      - { series: 'lockstep_fences_total{namespace="apps",service="kv",pod="old"}', values: "1x200" }
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="well"}', values: "0x200" }
      - { series: 'lockstep_fences_total{namespace="apps",service="kv",pod="well"}', values: "0x200" }
      - { series: 'lockstep_state_rebuilds_total{namespace="apps",service="kv",pod="well"}', values: "0x200" }
    promql_expr_test:
      - expr: 'count by (pod) (ALERTS{alertstate="firing",alertname="LockstepDiverged"})'
        eval_time: 10m
        exp_samples:
          - { labels: '{pod="fenced"}', value: 1 }
          - { labels: '{pod="unreadable"}', value: 1 }
          - { labels: '{pod="young"}', value: 1 }
      - expr: 'count by (pod) (ALERTS{alertstate="firing",alertname="LockstepDiverged"})'
        eval_time: 90m
        exp_samples:
          - { labels: '{pod="again"}', value: 1 }

  - name: extra pods and duplicate scrapes do not hide a missing voter
    interval: 30s
    input_series:
      # All three voters are present, and two releases scrape each of them.
      - { series: 'lockstep_voters{namespace="apps",service="well",pod="well-0",job="a"}', values: "3x60" }
      - { series: 'lockstep_standbys{namespace="apps",service="well",pod="well-0",job="a"}', values: "0x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="well",pod="well-0",job="a"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="well",pod="well-1",job="a"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="well",pod="well-2",job="a"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="well",pod="well-0",job="b"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="well",pod="well-1",job="b"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="well",pod="well-2",job="b"}', values: "1x60" }
      # Two of three voters, each scraped twice.
      - { series: 'lockstep_voters{namespace="apps",service="twice",pod="twice-0",job="a"}', values: "3x60" }
      - { series: 'lockstep_standbys{namespace="apps",service="twice",pod="twice-0",job="a"}', values: "0x60" }
      - { series: 'lockstep_ready{namespace="apps",service="twice",pod="twice-0",job="a"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="twice",pod="twice-1",job="a"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="twice",pod="twice-0",job="b"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="twice",pod="twice-1",job="b"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="twice",pod="twice-0",job="a"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="twice",pod="twice-1",job="a"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="twice",pod="twice-0",job="b"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="twice",pod="twice-1",job="b"}', values: "1x60" }
      # Two of three voters, and a replacement pod that has not joined yet.
      - { series: 'lockstep_voters{namespace="apps",service="unborn",pod="unborn-0"}', values: "3x60" }
      - { series: 'lockstep_voters{namespace="apps",service="unborn",pod="unborn-2"}', values: "0x60" }
      - { series: 'lockstep_standbys{namespace="apps",service="unborn",pod="unborn-0"}', values: "0x60" }
      - { series: 'lockstep_ready{namespace="apps",service="unborn",pod="unborn-0"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="unborn",pod="unborn-1"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="unborn",pod="unborn-2"}', values: "0x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="unborn",pod="unborn-0"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="unborn",pod="unborn-1"}', values: "1x60" }
      # Two of three voters, and a removed pod that is still running. Only the current leader's count matters.
      - { series: 'lockstep_voters{namespace="apps",service="removed",pod="removed-0"}', values: "3x60" }
      - { series: 'lockstep_voters{namespace="apps",service="removed",pod="removed-1"}', values: "3x60" }
      - { series: 'lockstep_voters_connected{namespace="apps",service="removed",pod="removed-0"}', values: "2x60" }
      - { series: 'lockstep_voters_connected{namespace="apps",service="removed",pod="removed-1"}', values: "0x60" }
      - { series: 'lockstep_is_leader{namespace="apps",service="removed",pod="removed-0"}', values: "1x60" }
      - { series: 'lockstep_is_leader{namespace="apps",service="removed",pod="removed-1"}', values: "0x60" }
      - { series: 'lockstep_ready{namespace="apps",service="removed",pod="removed-0"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="removed",pod="removed-1"}', values: "1x60" }
      - { series: 'lockstep_ready{namespace="apps",service="removed",pod="removed-3"}', values: "0x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="removed",pod="removed-0"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="removed",pod="removed-1"}', values: "1x60" }
      - { series: 'lockstep_replica_info{namespace="apps",service="removed",pod="removed-3"}', values: "1x60" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing",alertname="LockstepReplicaMissing"}', eval_time: 9m, exp_samples: [] }
      - expr: 'count by (service) (ALERTS{alertstate="firing",alertname="LockstepReplicaMissing"})'
        eval_time: 15m
        exp_samples:
          - { labels: '{service="removed"}', value: 1 }
          - { labels: '{service="twice"}', value: 1 }
          - { labels: '{service="unborn"}', value: 1 }

  - name: a damaged log fires for an hour, even across a restart
    interval: 30s
    input_series:
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="once"}', values: "0x260" }
      - { series: 'lockstep_log_repairs_total{namespace="apps",service="kv",pod="once"}', values: "1x260" }
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="again"}', values: "0x60 1830x200" }
      - { series: 'lockstep_log_repairs_total{namespace="apps",service="kv",pod="again"}', values: "1x60 0x200" }
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="well"}', values: "0x260" }
      - { series: 'lockstep_log_repairs_total{namespace="apps",service="kv",pod="well"}', values: "0x260" }
    promql_expr_test:
      - expr: 'count by (pod) (ALERTS{alertstate="firing",alertname="LockstepLogDamaged"})'
        eval_time: 40m
        exp_samples:
          - { labels: '{pod="again"}', value: 1 }
          - { labels: '{pod="once"}', value: 1 }
      - { expr: 'ALERTS{alertname="LockstepLogDamaged"}', eval_time: 100m, exp_samples: [] }

  - name: a damaged file found at startup or by a scrub fires for an hour, and a damaged log fires only once
    interval: 30s
    input_series:
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="start"}', values: "0x400" }
      - { series: 'lockstep_damaged_files_total{namespace="apps",service="kv",pod="start"}', values: "1x400" }
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="later"}', values: "0x400" }
      - { series: 'lockstep_damaged_files_total{namespace="apps",service="kv",pod="later"}', values: "0x180 1x220" }
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="log"}', values: "0x400" }
      - { series: 'lockstep_damaged_files_total{namespace="apps",service="kv",pod="log"}', values: "1x400" }
      - { series: 'process_start_time_seconds{namespace="apps",service="kv",pod="well"}', values: "0x400" }
      - { series: 'lockstep_damaged_files_total{namespace="apps",service="kv",pod="well"}', values: "0x400" }
      - { series: 'lockstep_log_repairs_total{namespace="apps",service="kv",pod="log"}', values: "1x400" }
    promql_expr_test:
      - expr: 'count by (pod) (ALERTS{alertstate="firing",alertname="LockstepFileDamaged"})'
        eval_time: 40m
        exp_samples:
          - { labels: '{pod="start"}', value: 1 }
      - expr: 'count by (pod) (ALERTS{alertstate="firing",alertname="LockstepFileDamaged"})'
        eval_time: 100m
        exp_samples:
          - { labels: '{pod="later"}', value: 1 }
      - { expr: 'ALERTS{alertname="LockstepFileDamaged"}', eval_time: 180m, exp_samples: [] }

  - name: only a pod whose replica identity changed counts as replaced
    interval: 30s
    input_series:
      # Lost its data, and the new replica took some minutes to join.
      - { series: 'lockstep_replica_info{namespace="apps",service="kv",service_id="a",pod="kv-1",slot="r2",replica="x"}', values: "1x20" }
      - { series: 'lockstep_replica_info{namespace="apps",service="kv",service_id="a",pod="kv-1",slot="r4",replica="y"}', values: "_x29 1x200" }
      # Only restarted, and two releases scrape it.
      - { series: 'lockstep_replica_info{namespace="apps",service="kv",service_id="a",pod="kv-0",slot="r1",replica="z",job="a"}', values: "1x20 _x5 1x200" }
      - { series: 'lockstep_replica_info{namespace="apps",service="kv",service_id="a",pod="kv-0",slot="r1",replica="z",job="b"}', values: "1x200" }
      # The service was deleted with its volumes, and a new service has the same name.
      - { series: 'lockstep_replica_info{namespace="apps",service="new",service_id="b",pod="new-0",slot="r1",replica="v"}', values: "1x20" }
      - { series: 'lockstep_replica_info{namespace="apps",service="new",service_id="c",pod="new-0",slot="r1",replica="w"}', values: "_x29 1x200" }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="LockstepReplicaReplaced"}', eval_time: 14m, exp_samples: [] }
      - expr: 'count by (alertname, pod) (ALERTS{alertstate="firing",alertname="LockstepReplicaReplaced"})'
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="LockstepReplicaReplaced",pod="kv-1"}', value: 1 }
      - { expr: 'ALERTS{alertname="LockstepReplicaReplaced"}', eval_time: 75m, exp_samples: [] }

  - name: a volume that fills up fast
    interval: 1m
    input_series:
      - { series: 'lockstep_volume_size_bytes{namespace="apps",service="kv",pod="fast"}', values: "1000x90" }
      - { series: 'lockstep_volume_available_bytes{namespace="apps",service="kv",pod="fast"}', values: "390-2x90" }
      - { series: 'lockstep_volume_size_bytes{namespace="apps",service="kv",pod="slow"}', values: "100000x90" }
      - { series: 'lockstep_volume_available_bytes{namespace="apps",service="kv",pod="slow"}', values: "39000-1x90" }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing",alertname="LockstepVolumeFillingUp"}'
        eval_time: 70m
        exp_samples:
          - labels: 'ALERTS{alertname="LockstepVolumeFillingUp",alertstate="firing",namespace="apps",pod="fast",service="kv",severity="warning"}'
            value: 1

  - name: a single-replica service is not expected to be fault tolerant
    interval: 30s
    input_series:
      - { series: 'lockstep_voters{namespace="apps",service="one",pod="one-0"}', values: "1x60" }
      - { series: 'lockstep_is_leader{namespace="apps",service="one",pod="one-0"}', values: "1x60" }
      - { series: 'lockstep_failures_tolerated{namespace="apps",service="one",pod="one-0"}', values: "0x60" }
      - { series: 'lockstep_operator_leader{namespace="system"}', values: "1x60" }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="LockstepNotFaultTolerant"}', eval_time: 20m, exp_samples: [] }

  - name: certificates that are not renewed
    interval: 1m
    input_series:
      - { series: 'lockstep_tls_certificate_start_timestamp_seconds{namespace="apps",service="kv",pod="plaintext"}', values: "0x70" }
      - { series: 'lockstep_tls_certificate_expiry_timestamp_seconds{namespace="apps",service="kv",pod="plaintext"}', values: "0x70" }
      - { series: 'lockstep_tls_ca_expiry_timestamp_seconds{namespace="apps",service="kv",pod="plaintext"}', values: "0x70" }
      - { series: 'lockstep_tls_certificate_start_timestamp_seconds{namespace="apps",service="kv",pod="renewed"}', values: "0x39 2400x30" }
      - { series: 'lockstep_tls_certificate_expiry_timestamp_seconds{namespace="apps",service="kv",pod="renewed"}', values: "3600x39 6000x30" }
      - { series: 'lockstep_tls_ca_expiry_timestamp_seconds{namespace="apps",service="kv",pod="renewed"}', values: "9000000x70" }
      - { series: 'lockstep_tls_certificate_start_timestamp_seconds{namespace="apps",service="kv",pod="stuck"}', values: "0x70" }
      - { series: 'lockstep_tls_certificate_expiry_timestamp_seconds{namespace="apps",service="kv",pod="stuck"}', values: "3600x70" }
      - { series: 'lockstep_tls_ca_expiry_timestamp_seconds{namespace="apps",service="kv",pod="stuck"}', values: "9000000x70" }
      - { series: 'lockstep_tls_certificate_start_timestamp_seconds{namespace="apps",service="kv",pod="old-ca"}', values: "0x70" }
      - { series: 'lockstep_tls_certificate_expiry_timestamp_seconds{namespace="apps",service="kv",pod="old-ca"}', values: "9000000x70" }
      - { series: 'lockstep_tls_ca_expiry_timestamp_seconds{namespace="apps",service="kv",pod="old-ca"}', values: "606600x70" }
    promql_expr_test:
      - { expr: 'ALERTS{alertname="LockstepCertificateExpiring"}', eval_time: 29m, exp_samples: [] }
      - expr: 'count by (pod) (ALERTS{alertname="LockstepCertificateExpiring",alertstate="firing"})'
        eval_time: 65m
        exp_samples:
          - { labels: '{pod="old-ca"}', value: 1 }
          - { labels: '{pod="stuck"}', value: 1 }

  - name: no operator is scraped at all
    interval: 30s
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="LockstepOperatorDown"}', value: 1 }

  - name: backups that fail for a moment, and then for good
    interval: 1m
    input_series:
      - series: 'lockstep_operator_resource_backed_up{namespace="system",resource_namespace="apps",resource="kv"}'
        values: "0x19 1x9 0x60"
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing",alertname="LockstepNotBackedUp"}', eval_time: 55m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing",alertname="LockstepNotBackedUp"})'
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="LockstepNotBackedUp"}', value: 1 }

  - name: an archive that is checked every five minutes, and then stands still
    interval: 1m
    input_series:
      - series: 'lockstep_operator_resource_archived_until_timestamp_seconds{namespace="system",resource="kv"}'
        values: "0x5 300x4 600x4 900x4 1200x30"
    promql_expr_test:
      - { expr: 'ALERTS{alertname="LockstepArchiveStale"}', eval_time: 20m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing",alertname="LockstepArchiveStale"})'
        eval_time: 37m
        exp_samples:
          - { labels: '{alertname="LockstepArchiveStale"}', value: 1 }

  - name: limits that come near and are reached
    interval: 1m
    input_series:
      - { series: 'lockstep_warning{namespace="apps",service="kv",pod="kv-0",kind="inodes"}', values: "0x9 1x9 2x9" }
      - { series: 'lockstep_warning{namespace="apps",service="kv",pod="kv-0",kind="sessions"}', values: "1x19 2x9" }
    promql_expr_test:
      - { expr: 'ALERTS{alertname=~"LockstepLimit.*"}', eval_time: 9m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing",alertname=~"LockstepLimit.*"})'
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="LockstepLimitNear"}', value: 1 }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing",alertname=~"LockstepLimit.*"})'
        eval_time: 23m
        exp_samples:
          - { labels: '{alertname="LockstepLimitReached"}', value: 2 }

  - name: a copied volume that keeps waiting, and lost blocks until their file is deleted
    interval: 1m
    input_series:
      - { series: 'lockstep_warning{namespace="apps",service="kv",pod="kv-0",kind="copied_volume"}', values: "2x20" }
      - { series: 'lockstep_warning{namespace="apps",service="kv",pod="kv-1",kind="lost_blocks"}', values: "2x9 0x10" }
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing",kind!=""})'
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="LockstepBlocksLost"}', value: 1 }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing",kind!=""})'
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="LockstepVolumeCopied"}', value: 1 }

  - name: a state that nears its quota, and a full volume
    interval: 1m
    input_series:
      - { series: 'lockstep_state_bytes{namespace="apps",service="kv",pod="kv-0"}', values: "89x9 90x30" }
      - { series: 'lockstep_state_quota_bytes{namespace="apps",service="kv",pod="kv-0"}', values: "100x19 0x20" }
      - { series: 'lockstep_disk_low{namespace="apps",service="kv",pod="kv-0"}', values: "0x9 1x30" }
    promql_expr_test:
      - { expr: 'ALERTS{alertname=~"LockstepStateNearQuota|LockstepDiskLow"}', eval_time: 9m, exp_samples: [] }
      - expr: 'count by (alertname) (ALERTS{alertstate="firing",alertname=~"LockstepStateNearQuota|LockstepDiskLow"})'
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="LockstepDiskLow"}', value: 1 }
          - { labels: '{alertname="LockstepStateNearQuota"}', value: 1 }
      # A service without a quota reports 0.
      - { expr: 'ALERTS{alertname="LockstepStateNearQuota"}', eval_time: 25m, exp_samples: [] }

  - name: one destination is down, and the handler fails on the answers of another
    interval: 1m
    input_series:
      - series: 'lockstep_outbox_paused{namespace="apps",service="kv",pod="kv-0"}'
        values: "0x30"
      - series: 'lockstep_outbox_messages{namespace="apps",service="kv",pod="kv-0",destination="down"}'
        values: "5x30"
      - series: 'lockstep_outbox_oldest_message_age_seconds{namespace="apps",service="kv",pod="kv-0",destination="down"}'
        values: "0+60x20 0x9"
      - series: 'lockstep_outbox_oldest_message_age_seconds{namespace="apps",service="kv",pod="kv-0",destination="up"}'
        values: "2x30"
      - series: 'lockstep_outbox_unhandled_answers{namespace="apps",service="kv",pod="kv-0",destination="up"}'
        values: "1x2 0x8 1x8 0x9"
    promql_expr_test:
      - expr: 'count by (alertname, destination) (ALERTS{alertstate="firing",service="kv"})'
        eval_time: 14m
        exp_samples: []
      - expr: 'count by (alertname, destination) (ALERTS{alertstate="firing",service="kv"})'
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="LockstepOutboxBacklog",destination="down"}', value: 1 }
          - { labels: '{alertname="LockstepAnswersUnhandled",destination="up"}', value: 1 }
      - expr: 'count by (alertname, destination) (ALERTS{alertstate="firing",service="kv"})'
        eval_time: 25m
        exp_samples: []

  - name: a paused service fires one alert, and only while it has messages
    interval: 1m
    input_series:
      - series: 'lockstep_outbox_paused{namespace="apps",service="kv",pod="kv-0"}'
        values: "1x40"
      - series: 'lockstep_outbox_messages{namespace="apps",service="kv",pod="kv-0",destination="a"}'
        values: "0x19 3x20"
      - series: 'lockstep_outbox_oldest_message_age_seconds{namespace="apps",service="kv",pod="kv-0",destination="a"}'
        values: "0x19 900+60x20"
    promql_expr_test:
      - expr: 'count by (alertname, destination) (ALERTS{alertstate="firing",service="kv"})'
        eval_time: 19m
        exp_samples: []
      - expr: 'count by (alertname, destination) (ALERTS{alertstate="firing",service="kv"})'
        eval_time: 37m
        exp_samples:
          - { labels: '{alertname="LockstepOutboxPaused"}', value: 1 }
