# Alerts on Lockstep's services and its operator: an ordinary rule file of Prometheus, which the chart puts into a PrometheusRule.
#
# `namespace`, `pod` and `service` are labels that the chart's PodMonitors put on every target; `service` is the name of the
# ReplicatedService. Each alert has a section in docs/runbooks.md.
#
# Every selector begins with a matcher of `namespace` that takes any. The chart puts another in its place: for metrics of the
# operator the namespace of the release, for those of services watchNamespace, or none if that is empty.
groups:
  - name: lockstep-service
    rules:
      - alert: LockstepServiceNotReady
        expr: lockstep_operator_resource_ready{namespace=~".*"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.resource_namespace }}/{{ $labels.resource }} is not ready"
          description: >-
            The operator has seen ReplicatedService {{ $labels.resource_namespace }}/{{ $labels.resource }} not Ready for five
            minutes. Its conditions say why.
          runbook_url: docs/runbooks.md#lockstepservicenotready
      - alert: LockstepNoLeader
        expr: >-
          max by (namespace, service) (lockstep_leader_known{namespace=~".*"}) == 0
          and max by (namespace, service) (lockstep_voters{namespace=~".*"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} has no leader"
          description: >-
            No replica of {{ $labels.namespace }}/{{ $labels.service }} has heard a leader for a minute: nothing is written, and no
            linearizable read is answered.
          runbook_url: docs/runbooks.md#lockstepnoleader
      - alert: LockstepNotFaultTolerant
        expr: >-
          max by (namespace, service) (lockstep_failures_tolerated{namespace=~".*"}) == 0
          and max by (namespace, service) (lockstep_is_leader{namespace=~".*"}) == 1
          and max by (namespace, service) (lockstep_voters{namespace=~".*"}) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} survives no further failure"
          description: >-
            The leader of {{ $labels.namespace }}/{{ $labels.service }} reaches just a quorum of its voters. The service works; the
            loss of one more replica stops it.
          runbook_url: docs/runbooks.md#lockstepnotfaulttolerant
      - alert: LockstepReplicaMissing
        # The leader knows who does not answer it, whatever else is scraped: a pod that was removed, or one without a place yet.
        # Whoever is not scraped is missed as well. A pod counts once, however many scrape it.
        expr: >-
          max by (namespace, service) (
          lockstep_voters{namespace=~".*"} - lockstep_voters_connected{namespace=~".*"}
          and lockstep_is_leader{namespace=~".*"} == 1
          ) > 0
          or
          max by (namespace, service) (lockstep_voters{namespace=~".*"} + lockstep_standbys{namespace=~".*"})
          - count by (namespace, service) (group by (namespace, service, pod) (lockstep_replica_info{namespace=~".*"})) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} lacks {{ $value }} of its replicas"
          description: >-
            {{ $value }} replicas of {{ $labels.namespace }}/{{ $labels.service }} have not answered the leader, or given no metrics,
            for ten minutes: their pods do not run, or cannot be reached.
          runbook_url: docs/runbooks.md#lockstepreplicamissing
      - alert: LockstepReplicaNotReady
        expr: lockstep_ready{namespace=~".*"} == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} is not ready"
          description: >-
            Pod {{ $labels.pod }} of service {{ $labels.namespace }}/{{ $labels.service }} runs, and has not been ready for ten
            minutes: it lags, hears no leader, is fenced, or does not belong to the service yet.
          runbook_url: docs/runbooks.md#lockstepreplicanotready
      - alert: LockstepReplicaFenced
        expr: lockstep_fenced{namespace=~".*"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} is fenced: its state is not that of the others"
          description: >-
            A quorum executed the same requests with another result than pod {{ $labels.pod }}, or its state cannot be read. It answers
            no reads until its state is built anew, which has not succeeded within a minute.
          runbook_url: docs/runbooks.md#lockstepreplicafenced
      - alert: LockstepDiverged
        # A replica that a quorum is against is fenced at once and counts no divergence; one that finds its fence or a state that
        # it cannot read as it starts counts just the rebuild. increase() misses what was counted before the first scrape of a
        # process, and a restart in between; a counter above 0 of a process that is younger than an hour is of this hour, too.
        expr: >-
          lockstep_state_in_doubt{namespace=~".*"} == 1
          or increase(lockstep_divergences_total{namespace=~".*"}[1h]) > 0
          or increase(lockstep_fences_total{namespace=~".*"}[1h]) > 0
          or increase(lockstep_state_rebuilds_total{namespace=~".*"}[1h]) > 0
          or (
          lockstep_divergences_total{namespace=~".*"} > 0
          or lockstep_fences_total{namespace=~".*"} > 0
          or lockstep_state_rebuilds_total{namespace=~".*"} > 0
          )
          and time() - process_start_time_seconds{namespace=~".*"} < 3600
        labels:
          severity: critical
        annotations:
          summary: "Replicas of {{ $labels.namespace }}/{{ $labels.service }} had different states, or one that could not be read"
          description: >-
            Pod {{ $labels.pod }} found within the last hour that another replica has another state, that its own is not that of a
            quorum, or that its own cannot be read. The service puts it right by itself; what caused it, memory, a disk or a machine
            that is not deterministic, is still there.
          runbook_url: docs/runbooks.md#lockstepdiverged
      - alert: LockstepReplicaLags
        expr: lockstep_lag_blocks{namespace=~".*"} > 1000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} lags {{ $value }} blocks behind the leader"
          description: >-
            Pod {{ $labels.pod }} of service {{ $labels.namespace }}/{{ $labels.service }} has been more than 1000 blocks behind for
            five minutes. While it lags it gets no requests and is of no help if another one fails.
          runbook_url: docs/runbooks.md#lockstepreplicalags
      - alert: LockstepLeaderChanges
        expr: max by (namespace, service) (increase(lockstep_leader_changes_total{namespace=~".*"}[15m])) > 4
        labels:
          severity: warning
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} changes its leader again and again"
          description: >-
            The leader of {{ $labels.namespace }}/{{ $labels.service }} changed more than four times within a quarter of an hour. Each
            change holds requests up for half a second or more.
          runbook_url: docs/runbooks.md#lockstepleaderchanges
      - alert: LockstepRequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, service, le) (rate(lockstep_commit_seconds_bucket{namespace=~".*"}[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Writes to {{ $labels.namespace }}/{{ $labels.service }} are slow"
          description: >-
            One write in a hundred to {{ $labels.namespace }}/{{ $labels.service }} has taken longer than
            {{ $value | humanizeDuration }} for ten minutes.
          runbook_url: docs/runbooks.md#locksteprequestsslow
      - alert: LockstepRequestsRefused
        expr: >-
          sum by (namespace, service) (
          rate(lockstep_refusals_total{namespace=~".*",reason=~"overloaded|no_leader|deadline|fenced"}[5m])
          )
          / sum by (namespace, service) (rate(lockstep_requests_total{namespace=~".*"}[5m])) > 0.01
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} refuses {{ $value | humanizePercentage }} of its requests"
          description: >-
            Replicas of {{ $labels.namespace }}/{{ $labels.service }} have refused more than one request in a hundred for five minutes.
            Clients try again until their own deadline.
          runbook_url: docs/runbooks.md#locksteprequestsrefused
  - name: lockstep-disk
    rules:
      - alert: LockstepLogDamaged
        # Only a start counts, so a counter above 0 is of the hour in which the process began. Another start may follow it.
        expr: >-
          max_over_time(lockstep_log_repairs_total{namespace=~".*"}[1h]) > 0
          and time() - process_start_time_seconds{namespace=~".*"} < 3600
        labels:
          severity: warning
        annotations:
          summary: "The log of replica {{ $labels.namespace }}/{{ $labels.pod }} was damaged"
          description: >-
            Pod {{ $labels.pod }} started within the last hour and found what it had written damaged. The other replicas of
            {{ $labels.namespace }}/{{ $labels.service }} bring what is missing; the disk that damaged it is still there.
          runbook_url: docs/runbooks.md#locksteplogdamaged
      - alert: LockstepFileDamaged
        # What a start finds is counted before the first scrape, so that no increase is seen. A damaged log has an alert of its own.
        expr: >-
          (increase(lockstep_damaged_files_total{namespace=~".*"}[1h]) > 0
          or max_over_time(lockstep_damaged_files_total{namespace=~".*"}[1h]) > 0
          and time() - process_start_time_seconds{namespace=~".*"} < 3600)
          unless (max_over_time(lockstep_log_repairs_total{namespace=~".*"}[1h]) > 0
          and time() - process_start_time_seconds{namespace=~".*"} < 3600)
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} found a damaged file"
          description: >-
            Within the last hour pod {{ $labels.pod }} found a file of its data damaged, missing or unreadable; its log names it.
            It repairs that by itself; whatever damaged it is still there.
          runbook_url: docs/runbooks.md#lockstepfiledamaged
      - alert: LockstepReplicaReplaced
        # An identity comes with an empty data directory. A pod with two had one, lost what it stored, and is a new replica.
        expr: >-
          count by (namespace, service, service_id, pod) (
          group by (namespace, service, service_id, pod, replica) (last_over_time(lockstep_replica_info{namespace=~".*"}[1h]))
          ) > 1
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} had lost its data and was replaced"
          description: >-
            Pod {{ $labels.pod }} of service {{ $labels.namespace }}/{{ $labels.service }} is another replica than it was within the
            last hour: its volume, or the data directory on it, was gone or had been emptied.
          runbook_url: docs/runbooks.md#lockstepreplicareplaced
      - alert: LockstepSnapshotTrouble
        expr: lockstep_snapshot_trouble{namespace=~".*"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} has trouble with its data"
          description: >-
            The last snapshot of pod {{ $labels.pod }} was not written, not read or not fetched, and none since: its log is not cut
            meanwhile and grows. Or part of its log has rotted on the disk.
          runbook_url: docs/runbooks.md#lockstepsnapshottrouble
      - alert: LockstepWalSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, service, pod, le) (
          rate(lockstep_wal_sync_seconds_bucket{namespace=~".*"}[5m])
          )) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of replica {{ $labels.namespace }}/{{ $labels.pod }} is slow"
          description: >-
            One sync in a hundred of the log of pod {{ $labels.pod }} has taken longer than {{ $value | humanizeDuration }} for ten
            minutes. Every write waits for the disks of a majority.
          runbook_url: docs/runbooks.md#lockstepwalslow
      - alert: LockstepVolumeFillingUp
        expr: >-
          lockstep_volume_available_bytes{namespace=~".*"} / lockstep_volume_size_bytes{namespace=~".*"} < 0.15
          or (lockstep_volume_available_bytes{namespace=~".*"} / lockstep_volume_size_bytes{namespace=~".*"} < 0.4
          and predict_linear(lockstep_volume_available_bytes{namespace=~".*"}[1h], 4 * 3600) < 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The volume of replica {{ $labels.namespace }}/{{ $labels.pod }} fills up"
          description: >-
            {{ $value | humanizePercentage }} of the volume of pod {{ $labels.pod }} is left, or what is left will be gone within four
            hours at the pace of the last one. A replica without room for its log stops.
          runbook_url: docs/runbooks.md#lockstepvolumefillingup
  - name: lockstep-operator
    rules:
      - alert: LockstepOperatorDown
        # Of each namespace: an operator that leads elsewhere does not look at what this one looks at.
        expr: >-
          max by (namespace) (lockstep_operator_leader{namespace=~".*"}) == 0
          or absent(lockstep_operator_leader{namespace=~".*"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "No Lockstep operator is at work{{ with $labels.namespace }} in {{ . }}{{ end }}"
          description: >-
            No operator has held the lease for five minutes, or none is scraped. Services go on; nothing that is lost is replaced, and
            no change of a resource is carried out.
          runbook_url: docs/runbooks.md#lockstepoperatordown
      - alert: LockstepReconcileErrors
        expr: sum by (namespace) (increase(lockstep_operator_passes_total{namespace=~".*",result="failed"}[15m])) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The Lockstep operator in {{ $labels.namespace }} fails again and again"
          description: >-
            More than five looks of the operator at its resources failed within a quarter of an hour. Its log and the conditions of the
            resources say what.
          runbook_url: docs/runbooks.md#lockstepreconcileerrors
