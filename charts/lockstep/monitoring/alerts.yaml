# Alerts for Lockstep services and the operator. This is a plain Prometheus rule file, which the chart wraps in a
# PrometheusRule.
#
# The chart's PodMonitors put the labels `namespace`, `pod` and `service` on every target. `service` is the name of the
# ReplicatedService. Each alert has a section in docs/reference/runbooks.md.
#
# Every selector starts with a `namespace` matcher that matches everything. The chart replaces it with the release's
# namespace for operator metrics. For replica metrics it substitutes watchNamespace, or drops the matcher if that is
# empty.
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
            ReplicatedService {{ $labels.resource_namespace }}/{{ $labels.resource }} has not been Ready for five
            minutes. See its conditions for the reason.
          runbook_url: docs/reference/runbooks.md#lockstepservicenotready
      - alert: LockstepNotBackedUp
        expr: lockstep_operator_resource_backed_up{namespace=~".*"} == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Service {{ $labels.resource_namespace }}/{{ $labels.resource }} is not backed up"
          description: >-
            The newest backup of {{ $labels.resource_namespace }}/{{ $labels.resource }} is old, failed or unverified,
            or so is its archive. See its condition BackedUp for the reason.
          runbook_url: docs/reference/runbooks.md#lockstepnotbackedup
      - alert: LockstepArchiveStale
        # The operator reads the store every five minutes.
        expr: time() - lockstep_operator_resource_archived_until_timestamp_seconds{namespace=~".*"} > 600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The archive of {{ $labels.resource_namespace }}/{{ $labels.resource }} is stale"
          description: >-
            The archive of {{ $labels.resource_namespace }}/{{ $labels.resource }} was last known to be current
            {{ $value | humanizeDuration }} ago. A restore would lose the writes since then.
          runbook_url: docs/reference/runbooks.md#locksteparchivestale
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
            No replica of {{ $labels.namespace }}/{{ $labels.service }} has heard from a leader for one minute. Writes
            and linearizable reads are unavailable.
          runbook_url: docs/reference/runbooks.md#lockstepnoleader
      - alert: LockstepNotFaultTolerant
        expr: >-
          max by (namespace, service) (lockstep_failures_tolerated{namespace=~".*"}) == 0
          and max by (namespace, service) (lockstep_is_leader{namespace=~".*"}) == 1
          and max by (namespace, service) (lockstep_voters{namespace=~".*"}) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} cannot tolerate another failure"
          description: >-
            The leader of {{ $labels.namespace }}/{{ $labels.service }} reaches only a bare quorum of voters. The
            service is available, but losing one more replica will stop it.
          runbook_url: docs/reference/runbooks.md#lockstepnotfaulttolerant
      - alert: LockstepReplicaMissing
        # The first term uses the leader's count of unresponsive voters, so a removed or not yet joined pod cannot hide
        # a missing one. The second term counts members that are not scraped, counting each pod once.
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
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} is missing {{ $value }} of its replicas"
          description: >-
            {{ $value }} replicas of {{ $labels.namespace }}/{{ $labels.service }} have not responded to the leader or
            reported metrics for ten minutes. Their pods are not running or are unreachable.
          runbook_url: docs/reference/runbooks.md#lockstepreplicamissing
      - alert: LockstepReplicaNotReady
        expr: lockstep_ready{namespace=~".*"} == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} is not ready"
          description: >-
            Pod {{ $labels.pod }} of service {{ $labels.namespace }}/{{ $labels.service }} is running but has not been
            ready for ten minutes. It is lagging, has no leader, is fenced, or has not joined the service yet.
          runbook_url: docs/reference/runbooks.md#lockstepreplicanotready
      - alert: LockstepReplicaFenced
        expr: lockstep_fenced{namespace=~".*"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} is fenced: its state is wrong or unreadable"
          description: >-
            The state of pod {{ $labels.pod }} differs from that of a quorum, or is unreadable. The replica serves no
            reads until it has rebuilt its state, which has taken more than one minute.
          runbook_url: docs/reference/runbooks.md#lockstepreplicafenced
      - alert: LockstepFaultyReplica
        # The replicas pass evidence on. The median keeps a faulty replica's own metrics from raising or hiding it.
        expr: quantile by (namespace, service) (0.5, lockstep_byzantine_faulty_members{namespace=~".*"}) >= 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} has a provably faulty replica"
          description: >-
            A member of {{ $labels.namespace }}/{{ $labels.service }} signed two conflicting votes or proposals. It is
            compromised or broken, or someone else has its key. Replace it.
          runbook_url: docs/reference/runbooks.md#lockstepfaultyreplica
      - alert: LockstepDiverged
        # A replica that disagrees with a quorum is fenced immediately and counts no divergence. One that finds a fence
        # or an unreadable state at startup counts only a rebuild. increase() misses events before a process's first
        # scrape, so a nonzero counter also fires if the process is less than an hour old.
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
          summary: "A replica of {{ $labels.namespace }}/{{ $labels.service }} had a diverged or unreadable state"
          description: >-
            Within the last hour, pod {{ $labels.pod }} found that replica states differ or that its own state is
            unreadable. The service repairs this automatically, but the cause remains: faulty memory, a faulty disk or
            a nondeterministic state machine.
          runbook_url: docs/reference/runbooks.md#lockstepdiverged
      - alert: LockstepReplicaLags
        expr: lockstep_lag_blocks{namespace=~".*"} > 1000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} lags {{ $value }} blocks behind the leader"
          description: >-
            Pod {{ $labels.pod }} of service {{ $labels.namespace }}/{{ $labels.service }} has been more than 1000
            blocks behind for five minutes. While it lags, it receives no requests and cannot cover for a failure.
          runbook_url: docs/reference/runbooks.md#lockstepreplicalags
      - alert: LockstepLeaderChanges
        expr: max by (namespace, service) (increase(lockstep_leader_changes_total{namespace=~".*"}[15m])) > 4
        labels:
          severity: warning
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} changes its leader frequently"
          description: >-
            The leader of {{ $labels.namespace }}/{{ $labels.service }} changed more than four times in 15 minutes.
            Each change delays requests by half a second or more.
          runbook_url: docs/reference/runbooks.md#lockstepleaderchanges
      - alert: LockstepRequestsSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, service, le) (rate(lockstep_commit_seconds_bucket{namespace=~".*"}[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Writes to {{ $labels.namespace }}/{{ $labels.service }} are slow"
          description: >-
            The p99 write latency of {{ $labels.namespace }}/{{ $labels.service }} has exceeded one second for ten
            minutes. It is now {{ $value | humanizeDuration }}.
          runbook_url: docs/reference/runbooks.md#locksteprequestsslow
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
            Replicas of {{ $labels.namespace }}/{{ $labels.service }} have refused more than 1% of requests for five
            minutes. Clients retry until their deadline.
          runbook_url: docs/reference/runbooks.md#locksteprequestsrefused
      - alert: LockstepCertificateExpiring
        # Certificates are renewed after two thirds of their lifetime, which may be hours or months. A replica without
        # certificates reports 0.
        expr: >-
          (lockstep_tls_certificate_expiry_timestamp_seconds{namespace=~".*"} > 0) - time()
          < (lockstep_tls_certificate_expiry_timestamp_seconds{namespace=~".*"}
          - lockstep_tls_certificate_start_timestamp_seconds{namespace=~".*"}) / 6
          or (lockstep_tls_ca_expiry_timestamp_seconds{namespace=~".*"} > 0) - time() < 7 * 86400
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "A certificate of replica {{ $labels.namespace }}/{{ $labels.pod }} is about to expire"
          description: >-
            The certificate or the CA of pod {{ $labels.pod }} has not been renewed, and has
            {{ $value | humanizeDuration }} left. Once the certificate has expired, peers and clients refuse the replica.
          runbook_url: docs/reference/runbooks.md#lockstepcertificateexpiring
      - alert: LockstepLimitNear
        # A healthy service can have abandoned sessions, and can keep keys for less than the default period.
        expr: lockstep_warning{namespace=~".*",kind!~"sessions|retention"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} is near a limit: {{ $labels.kind }}"
          description: >-
            Pod {{ $labels.pod }} has warned for five minutes that something is about to expire, fill up or drift too far.
          runbook_url: docs/reference/runbooks.md#locksteplimitnear
      - alert: LockstepLimitReached
        # Copied volumes and lost blocks have alerts of their own.
        expr: lockstep_warning{namespace=~".*",kind!~"copied_volume|lost_blocks"} == 2
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} has reached a limit: {{ $labels.kind }}"
          description: >-
            Pod {{ $labels.pod }} reports that something has expired, filled up or drifted too far, or that nothing commits.
          runbook_url: docs/reference/runbooks.md#locksteplimitreached
  - name: lockstep-outbox
    rules:
      - alert: LockstepOutboxBacklog
        expr: >-
          max by (namespace, service, destination) (lockstep_outbox_oldest_message_age_seconds{namespace=~".*"}
          unless on (namespace, service, pod) lockstep_outbox_paused{namespace=~".*"} == 1) > 600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Messages of {{ $labels.namespace }}/{{ $labels.service }} are waiting"
          description: >-
            The oldest message to {{ $labels.destination }} was sent {{ $value | humanizeDuration }} ago.
          runbook_url: docs/reference/runbooks.md#lockstepoutboxbacklog
      - alert: LockstepOutboxPaused
        expr: >-
          max by (namespace, service) (lockstep_outbox_messages{namespace=~".*"}
          and on (namespace, service, pod) lockstep_outbox_paused{namespace=~".*"} == 1) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The delivery of {{ $labels.namespace }}/{{ $labels.service }} is paused"
          description: >-
            The service was restored or paused, and its messages wait until an administrator resumes the delivery.
          runbook_url: docs/reference/runbooks.md#lockstepoutboxpaused
      - alert: LockstepAnswersUnhandled
        expr: >-
          max by (namespace, service, destination) (lockstep_outbox_unhandled_answers{namespace=~".*"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The machine of {{ $labels.namespace }}/{{ $labels.service }} fails on answers"
          description: >-
            The handler has failed on {{ $value }} answers from {{ $labels.destination }}.
          runbook_url: docs/reference/runbooks.md#lockstepanswersunhandled
  - name: lockstep-disk
    rules:
      - alert: LockstepLogDamaged
        # The counter increases only at startup, so it matters in a process's first hour. max_over_time() keeps the
        # alert firing across a further restart.
        expr: >-
          max_over_time(lockstep_log_repairs_total{namespace=~".*"}[1h]) > 0
          and time() - process_start_time_seconds{namespace=~".*"} < 3600
        labels:
          severity: warning
        annotations:
          summary: "The log of replica {{ $labels.namespace }}/{{ $labels.pod }} was damaged"
          description: >-
            Pod {{ $labels.pod }} found its log corrupted when it started within the last hour. It fetches the missing
            blocks from the other replicas of {{ $labels.namespace }}/{{ $labels.service }}, but check its disk.
          runbook_url: docs/reference/runbooks.md#locksteplogdamaged
      - alert: LockstepFileDamaged
        # Damage found at startup is counted before the first scrape, so increase() misses it. A damaged log has its own
        # alert.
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
            Within the last hour, pod {{ $labels.pod }} found a corrupted, missing or unreadable data file, which its
            log output names. The replica repairs the file automatically, but the cause remains.
          runbook_url: docs/reference/runbooks.md#lockstepfiledamaged
      - alert: LockstepBlocksLost
        expr: lockstep_warning{namespace=~".*",kind="lost_blocks"} > 0
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.namespace }}/{{ $labels.service }} may have lost acknowledged writes"
          description: >-
            Pod {{ $labels.pod }} keeps blocks on its volume that the other replicas have continued without.
          runbook_url: docs/reference/runbooks.md#lockstepblockslost
      - alert: LockstepVolumeCopied
        expr: lockstep_warning{namespace=~".*",kind="copied_volume"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} runs on a copied volume and does not vote"
          description: >-
            For five minutes, pod {{ $labels.pod }} could not find out whether its volume lacks acknowledged writes.
          runbook_url: docs/reference/runbooks.md#lockstepvolumecopied
      - alert: LockstepReplicaReplaced
        # A replica generates a new identity on an empty data directory, so a pod with two identities has lost its data.
        expr: >-
          count by (namespace, service, service_id, pod) (
          group by (namespace, service, service_id, pod, replica) (last_over_time(lockstep_replica_info{namespace=~".*"}[1h]))
          ) > 1
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} lost its data and was replaced"
          description: >-
            Pod {{ $labels.pod }} of service {{ $labels.namespace }}/{{ $labels.service }} changed its replica identity
            within the last hour. Its volume or data directory was lost or emptied.
          runbook_url: docs/reference/runbooks.md#lockstepreplicareplaced
      - alert: LockstepSnapshotTrouble
        expr: lockstep_snapshot_trouble{namespace=~".*"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Replica {{ $labels.namespace }}/{{ $labels.pod }} has a snapshot or storage error"
          description: >-
            Pod {{ $labels.pod }} failed to write, read or fetch its last snapshot, so its log is not compacted and
            keeps growing. Alternatively, it found latent corruption in its log.
          runbook_url: docs/reference/runbooks.md#lockstepsnapshottrouble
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
            The p99 log sync latency of pod {{ $labels.pod }} has exceeded 100 ms for ten minutes. It is now
            {{ $value | humanizeDuration }}. Every write waits for the disks of a quorum.
          runbook_url: docs/reference/runbooks.md#lockstepwalslow
      - alert: LockstepVolumeFillingUp
        expr: >-
          lockstep_volume_available_bytes{namespace=~".*"} / lockstep_volume_size_bytes{namespace=~".*"} < 0.15
          or (lockstep_volume_available_bytes{namespace=~".*"} / lockstep_volume_size_bytes{namespace=~".*"} < 0.4
          and predict_linear(lockstep_volume_available_bytes{namespace=~".*"}[1h], 4 * 3600) < 0)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The volume of replica {{ $labels.namespace }}/{{ $labels.pod }} is filling up"
          description: >-
            The volume of pod {{ $labels.pod }} is {{ $value | humanizePercentage }} free. It is nearly full, or will be
            full within four hours at the last hour's rate. On full volumes, the service accepts only deletes.
          runbook_url: docs/reference/runbooks.md#lockstepvolumefillingup
      - alert: LockstepStateNearQuota
        expr: >-
          max by (namespace, service) (
          lockstep_state_bytes{namespace=~".*"} / (lockstep_state_quota_bytes{namespace=~".*"} > 0)
          ) >= 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The state of service {{ $labels.namespace }}/{{ $labels.service }} is near its quota"
          description: >-
            The state has {{ $value | humanizePercentage }} of its quota. At the quota, writes that grow it are refused.
          runbook_url: docs/reference/runbooks.md#lockstepstatenearquota
      - alert: LockstepDiskLow
        expr: lockstep_disk_low{namespace=~".*"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The volume of replica {{ $labels.namespace }}/{{ $labels.pod }} is full"
          description: >-
            The volume of pod {{ $labels.pod }} has only its reserve left. Writes other than deletes may be refused.
          runbook_url: docs/reference/runbooks.md#lockstepdisklow
  - name: lockstep-operator
    rules:
      - alert: LockstepOperatorDown
        # Evaluated per namespace, because an operator in another namespace may watch different services.
        expr: >-
          max by (namespace) (lockstep_operator_leader{namespace=~".*"}) == 0
          or absent(lockstep_operator_leader{namespace=~".*"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "No Lockstep operator is active{{ with $labels.namespace }} in {{ . }}{{ end }}"
          description: >-
            No operator has held the lease or been scraped for five minutes. Services keep running, but lost replicas
            are not replaced and changes to resources are not applied.
          runbook_url: docs/reference/runbooks.md#lockstepoperatordown
      - alert: LockstepReconcileErrors
        expr: sum by (namespace) (increase(lockstep_operator_passes_total{namespace=~".*",result="failed"}[15m])) > 5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The Lockstep operator in {{ $labels.namespace }} is failing to reconcile"
          description: >-
            More than five reconciles failed in 15 minutes. See the operator's log and the conditions of its resources
            for the errors.
          runbook_url: docs/reference/runbooks.md#lockstepreconcileerrors
