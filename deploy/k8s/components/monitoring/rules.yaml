# etcd's alerts under etcd's names, so that routes and silences made for etcd keep working.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: etcd
  labels:
    app: etcd
spec:
  groups:
    - name: etcd
      rules:
        - alert: etcdMembersDown
          expr: |
            max without (endpoint) (
              sum without (instance, pod) (up{job=~".*etcd.*"} == bool 0)
              or
              count without (To) (
                sum without (instance, pod) (rate(etcd_network_peer_sent_failures_total{job=~".*etcd.*"}[2m])) > 0.01
              )
            ) > 0
          for: 20m
          labels:
            severity: warning
          annotations:
            summary: Members are down.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdmembersdown
            description: >-
              Members of {{ $labels.job }} are down, or cannot be reached by the others: {{ $value }}.
        - alert: etcdInsufficientMembers
          expr: |
            sum without (instance, pod) (up{job=~".*etcd.*"} == bool 1)
              < (count without (instance, pod) (up{job=~".*etcd.*"}) + 1) / 2
          for: 3m
          labels:
            severity: critical
          annotations:
            summary: Too few members for a quorum.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdinsufficientmembers
            description: >-
              Only {{ $value }} members of {{ $labels.job }} are up: no quorum, no writes.
        - alert: etcdNoLeader
          expr: |
            etcd_server_has_leader{job=~".*etcd.*"} == 0
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: A member has no leader.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdnoleader
            description: >-
              Member {{ $labels.instance }} of {{ $labels.job }} knows no leader.
        - alert: etcdHighNumberOfLeaderChanges
          expr: |
            increase(
              max without (instance, pod) (
                etcd_server_leader_changes_seen_total{job=~".*etcd.*"}
                or 0 * absent(etcd_server_leader_changes_seen_total{job=~".*etcd.*"})
              )[15m:1m]
            ) >= 4
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The leader changes often.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdhighnumberofleaderchanges
            description: >-
              {{ $labels.job }} saw {{ $value }} changes of leader in 15 minutes: slow disks, a slow network, or too little CPU.
        - alert: etcdHighNumberOfFailedGRPCRequests
          expr: |
            100 * sum without (grpc_type, grpc_code) (
              rate(grpc_server_handled_total{job=~".*etcd.*", grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])
            )
            / sum without (grpc_type, grpc_code) (
              rate(grpc_server_handled_total{job=~".*etcd.*"}[5m])
            )
            > 1
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: Many gRPC calls fail.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdhighnumberoffailedgrpcrequests
            description: >-
              {{ $value }} % of the calls of {{ $labels.grpc_method }} fail on {{ $labels.instance }}.
        - alert: etcdHighNumberOfFailedGRPCRequests
          expr: |
            100 * sum without (grpc_type, grpc_code) (
              rate(grpc_server_handled_total{job=~".*etcd.*", grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m])
            )
            / sum without (grpc_type, grpc_code) (
              rate(grpc_server_handled_total{job=~".*etcd.*"}[5m])
            )
            > 5
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: Many gRPC calls fail.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdhighnumberoffailedgrpcrequests
            description: >-
              {{ $value }} % of the calls of {{ $labels.grpc_method }} fail on {{ $labels.instance }}.
        - alert: etcdGRPCRequestsSlow
          expr: |
            histogram_quantile(
              0.99,
              sum without (grpc_type) (
                rate(grpc_server_handling_seconds_bucket{job=~".*etcd.*", grpc_method!="Defragment", grpc_type="unary"}[5m])
              )
            ) > 0.15
          for: 10m
          labels:
            severity: critical
          annotations:
            summary: gRPC calls are slow.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdgrpcrequestsslow
            description: >-
              The 99th percentile of {{ $labels.grpc_method }} on {{ $labels.instance }} is {{ $value }} s. Counted with --metrics=extensive only.
        - alert: etcdMemberCommunicationSlow
          expr: |
            histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~".*etcd.*"}[5m])) > 0.15
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: The way between members is slow.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdmembercommunicationslow
            description: >-
              {{ $labels.instance }} needs {{ $value }} s to {{ $labels.To }} and back (99th percentile).
        - alert: etcdHighNumberOfFailedProposals
          expr: |
            rate(etcd_server_proposals_failed_total{job=~".*etcd.*"}[15m]) > 5
          for: 15m
          labels:
            severity: warning
          annotations:
            summary: Many proposals fail.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdhighnumberoffailedproposals
            description: >-
              {{ $value }} proposals a second failed on {{ $labels.instance }} over 15 minutes.
        - alert: etcdHighFsyncDurations
          expr: |
            histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 0.5
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: Syncs of the log are slow.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdhighfsyncdurations
            description: >-
              A sync of the log takes {{ $value }} s on {{ $labels.instance }} (99th percentile).
        - alert: etcdHighFsyncDurations
          expr: |
            histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 1
          for: 10m
          labels:
            severity: critical
          annotations:
            summary: Syncs of the log are slow.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdhighfsyncdurations
            description: >-
              A sync of the log takes {{ $value }} s on {{ $labels.instance }} (99th percentile).
        - alert: etcdHighCommitDurations
          expr: |
            histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~".*etcd.*"}[5m])) > 0.25
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: Commits of the store are slow.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdhighcommitdurations
            description: >-
              A commit of the store takes {{ $value }} s on {{ $labels.instance }} (99th percentile). Writes do not wait for it in kvd; a full cache would.
        - alert: etcdDatabaseQuotaLowSpace
          expr: |
            100 * last_over_time(etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*"}[5m])
              / last_over_time(etcd_server_quota_backend_bytes{job=~".*etcd.*"}[5m]) > 95
          for: 10m
          labels:
            severity: critical
          annotations:
            summary: The store is nearly as large as its quota.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcddatabasequotalowspace
            description: >-
              The store of {{ $labels.instance }} takes more than 95 % of its quota: delete keys and compact, or raise it, before writes stop.
        - alert: etcdExcessiveDatabaseGrowth
          expr: |
            predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*"}[4h], 4 * 60 * 60)
              > etcd_server_quota_backend_bytes{job=~".*etcd.*"}
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: The store grows towards its quota.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcdexcessivedatabasegrowth
            description: >-
              At the pace of the last four hours the store of {{ $labels.instance }} reaches its quota within the next four.
        - alert: etcdDatabaseHighFragmentationRatio
          expr: |
            last_over_time(etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*"}[5m])
              / last_over_time(etcd_mvcc_db_total_size_in_bytes{job=~".*etcd.*"}[5m]) < 0.5
              and etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*etcd.*"} > 104857600
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: The store holds much unused space.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=etcddatabasehighfragmentationratio
            description: >-
              Less than half of what the store of {{ $labels.instance }} takes on disk is in use, and the space has not returned by itself: run kvctl defrag.
        - alert: kvdBackupOld
          expr: kvd_backup_age_seconds{job=~".*etcd.*"} > 300 and kvd_backup_enabled{job=~".*etcd.*"} == 1
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: The continuous backup lacks recent changes.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=kvdbackupold
            description: >-
              {{ $labels.instance }} has changes of the last {{ $value }} s that are not in the backup: kvctl backup status tells why.
        - alert: kvdBackupNotRestorable
          expr: kvd_backup_restorable{job=~".*etcd.*"} == 0 and kvd_backup_enabled{job=~".*etcd.*"} == 1
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: The newest state cannot be restored from the continuous backup.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=kvdbackupnotrestorable
            description: >-
              {{ $labels.instance }} cannot read the destination, or objects are missing there: kvctl backup status tells which.
        - alert: kvdBackupFullOld
          expr: time() - kvd_backup_last_full_timestamp_seconds{job=~".*etcd.*"} > 2 * 86400 and kvd_backup_enabled{job=~".*etcd.*"} == 1
          for: 1h
          labels:
            severity: warning
          annotations:
            summary: The continuous backup has no recent full backup.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=kvdbackupfullold
            description: >-
              Restores take longer each day, and nothing expires: kvctl backup now on {{ $labels.instance }} tells why.
        - alert: kvdBackupNotVerified
          expr: time() - kvd_backup_last_proof_timestamp_seconds{job=~".*etcd.*"} > 2 * (kvd_backup_verify_interval_seconds{job=~".*etcd.*"} > 0)
          for: 1h
          labels:
            severity: warning
          annotations:
            summary: The verification of the continuous backup is old or absent.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=kvdbackupnotverified
            description: >-
              {{ $labels.instance }} knows of no verification within twice the interval: kvctl backup verify tells why.
        - alert: kvdBackupProofFailed
          expr: kvd_backup_last_proof_ok{job=~".*etcd.*"} == 0 and kvd_backup_last_proof_timestamp_seconds{job=~".*etcd.*"} > 0
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: The last verification of the continuous backup failed.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=kvdbackupprooffailed
            description: >-
              What {{ $labels.instance }} read back from the backup is damaged or differs from its data: kvctl backup status tells more.
        - alert: kvdFollowTrouble
          expr: kvd_follow_trouble{job=~".*etcd.*"} == 1
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: The copy of another cluster is wrong or does not go on.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=kvdfollowtrouble
            description: >-
              {{ $labels.instance }} cannot copy the cluster that it follows, or the two differ: kvctl follow status tells why.
        - alert: kvdDamageFound
          expr: time() - kvd_damage_last_finding_timestamp_seconds{job=~".*etcd.*"} < 86400
          labels:
            severity: warning
          annotations:
            summary: A member has found damage to its data within a day.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=kvddamagefound
            description: >-
              {{ $labels.instance }} repairs itself, but its disk or memory may be failing: see "found damage" in its log.
        - alert: kvdDataUnchecked
          expr: kvd_health_condition{job=~".*etcd.*", condition=~"scrub|same_data", state="bad"} == 1
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: A scrub is overdue, or the data of members differs.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=kvddataunchecked
            description: >-
              The condition {{ $labels.condition }} of {{ $labels.instance }} is bad: kvctl doctor tells more.
        - alert: kvdTaskFailing
          expr: kvd_health_condition{job=~".*etcd.*", condition=~".*_task", state="bad"} == 1
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: A task of a feature has failed and is restarted.
            runbook_url: http://etcd.kvd.svc:2381/ui/#/runbooks?section=kvdtaskfailing
            description: >-
              The condition {{ $labels.condition }} of {{ $labels.instance }} is bad: its log has the panic.
