# promtool unit tests of alert scoping, run by charts/lint. The rules are rendered for a release in namespace system-a
# that watches apps-a. A second release, in system-b, watches apps-b.
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - name: the operator of the other release leads, and this one is not scraped
    interval: 30s
    input_series:
      - { series: 'lockstep_operator_leader{namespace="system-b"}', values: "1x60" }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="LockstepOperatorDown",alertstate="firing",namespace="system-a",severity="warning"}'
            value: 1

  - name: the operator of the other release leads, and this one does not
    interval: 30s
    input_series:
      - { series: 'lockstep_operator_leader{namespace="system-a"}', values: "0x60" }
      - { series: 'lockstep_operator_leader{namespace="system-b"}', values: "1x60" }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 10m
        exp_samples:
          - labels: 'ALERTS{alertname="LockstepOperatorDown",alertstate="firing",namespace="system-a",severity="warning"}'
            value: 1

  - name: problems of the other release and its services fire no alert here
    interval: 30s
    input_series:
      - { series: 'lockstep_operator_leader{namespace="system-a"}', values: "1x60" }
      - { series: 'lockstep_operator_leader{namespace="system-b"}', values: "0x60" }
      - { series: 'lockstep_operator_passes_total{namespace="system-b",result="failed"}', values: "0+1x60" }
      - { series: 'lockstep_operator_resource_ready{namespace="system-b",resource_namespace="apps-b",resource="kv"}', values: "0x60" }
      - { series: 'lockstep_operator_resource_ready{namespace="system-a",resource_namespace="apps-a",resource="kv"}', values: "0x60" }
      - { series: 'lockstep_leader_known{namespace="apps-a",service="kv",pod="kv-0"}', values: "0x60" }
      - { series: 'lockstep_voters{namespace="apps-a",service="kv",pod="kv-0"}', values: "3x60" }
      - { series: 'lockstep_leader_known{namespace="apps-b",service="kv",pod="kv-0"}', values: "0x60" }
      - { series: 'lockstep_voters{namespace="apps-b",service="kv",pod="kv-0"}', values: "3x60" }
      - { series: 'lockstep_fenced{namespace="apps-b",service="kv",pod="kv-0"}', values: "1x60" }
      - { series: 'lockstep_fences_total{namespace="apps-b",service="kv",pod="kv-0"}', values: "0x5 1x60" }
      - { series: 'lockstep_refusals_total{namespace="apps-b",service="kv",pod="kv-0",reason="deadline"}', values: "0+30x60" }
      - { series: 'lockstep_requests_total{namespace="apps-b",service="kv",pod="kv-0",kind="command"}', values: "0+1000x60" }
    promql_expr_test:
      - expr: 'count by (alertname, namespace) (ALERTS{alertstate="firing"})'
        eval_time: 29m
        exp_samples:
          - { labels: '{alertname="LockstepNoLeader",namespace="apps-a"}', value: 1 }
          - { labels: '{alertname="LockstepServiceNotReady",namespace="system-a"}', value: 1 }
