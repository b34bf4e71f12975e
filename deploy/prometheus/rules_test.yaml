# promtool test rules deploy/prometheus/rules_test.yaml
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - name: of three members, one may be down
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: "1x20"}
      - {series: 'up{job="etcd", instance="b"}', values: "1x20"}
      - {series: 'up{job="etcd", instance="c"}', values: "1x5 0x15"}
    alert_rule_test:
      - {eval_time: 4m, alertname: KelsonQuorumAtRisk, exp_alerts: []}
      - eval_time: 15m
        alertname: KelsonQuorumAtRisk
        exp_alerts:
          - exp_labels: {severity: critical, job: etcd}
            exp_annotations:
              summary: "etcd has lost 1 of its members: writes have stopped, or will stop at the next failure"
              description: Writes stop without more than half of the members. Start the missing ones, or replace those whose disks are lost.
              runbook: docs/src/run/alerts.md#kelsonquorumatrisk
      - eval_time: 15m
        alertname: KelsonMemberDown
        exp_alerts:
          - exp_labels: {severity: warning, job: etcd, instance: c}
            exp_annotations:
              summary: c is down
              description: Its log says why it exited. It catches up by itself after a start.
              runbook: docs/src/run/alerts.md#kelsonmemberdown

  - name: of five members, one missing is no danger yet
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: "0x20"}
      - {series: 'up{job="etcd", instance="b"}', values: "1x20"}
      - {series: 'up{job="etcd", instance="c"}', values: "1x20"}
      - {series: 'up{job="etcd", instance="d"}', values: "1x20"}
      - {series: 'up{job="etcd", instance="e"}', values: "1x20"}
    alert_rule_test:
      - {eval_time: 15m, alertname: KelsonQuorumAtRisk, exp_alerts: []}

  - name: a quota that fills up
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{instance="a"}', values: "0+5x30"}
      - {series: 'etcd_server_quota_backend_bytes{instance="a"}', values: "100x30"}
    alert_rule_test:
      - {eval_time: 18m, alertname: KelsonQuotaNearlyUsed, exp_alerts: []}
      - eval_time: 29m
        alertname: KelsonQuotaNearlyUsed
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations:
              summary: a has used 145% of its quota
              description: Writes that add data are rejected once it is full. kelson usage names the cause.
              runbook: docs/src/run/alerts.md#kelsonquotanearlyused

  - name: a prefix fills up on all members
    interval: 1m
    input_series:
      - {series: 'kelson_quota_fullest_prefix_ratio{job="etcd", instance="a"}', values: "0.5x9 1x9"}
      - {series: 'kelson_quota_fullest_prefix_ratio{job="etcd", instance="b"}', values: "0.5x9 1x9"}
    alert_rule_test:
      - {eval_time: 9m, alertname: KelsonPrefixQuotaNearlyUsed, exp_alerts: []}
      - eval_time: 18m
        alertname: KelsonPrefixQuotaNearlyUsed
        exp_alerts:
          - exp_labels: {severity: warning, job: etcd}
            exp_annotations:
              summary: A prefix has used 100% of its quota
              description: Writes that add data to it are rejected once it is full. kelson quota list names it.
              runbook: docs/src/run/alerts.md#kelsonprefixquotanearlyused

  - name: a disk fills up, and its member raises an alarm that every member reports
    interval: 1m
    input_series:
      - {series: 'kelson_disk_free_bytes{instance="a"}', values: "50x5 10x20"}
      - {series: 'kelson_disk_capacity_bytes{instance="a"}', values: "100x26"}
      - {series: 'etcd_debugging_server_alarms{job="etcd", instance="a", server_id="1f", alarm_type="NOSPACE"}', values: "0x9 1x9 0x9"}
      - {series: 'etcd_debugging_server_alarms{job="etcd", instance="b", server_id="1f", alarm_type="NOSPACE"}', values: "0x9 1x9 0x9"}
    alert_rule_test:
      - {eval_time: 9m, alertname: KelsonAlarmActive, exp_alerts: []}
      - {eval_time: 15m, alertname: KelsonDiskNearlyFull, exp_alerts: []}
      - eval_time: 15m
        alertname: KelsonAlarmActive
        exp_alerts:
          - exp_labels: {severity: critical, job: etcd, server_id: 1f, alarm_type: NOSPACE}
            exp_annotations:
              summary: Member 1f has the alarm NOSPACE
              description: The cluster rejects writes until the alarm is cleared. kelson explain gives the steps.
              runbook: docs/src/run/alerts.md#kelsonalarmactive
      - eval_time: 17m
        alertname: KelsonDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: a has 10% of its disk left
              description: The cluster rejects writes once one voter's disk is full. Enlarge the volume, or delete and compact.
              runbook: docs/src/run/alerts.md#kelsondisknearlyfull
      - {eval_time: 21m, alertname: KelsonAlarmActive, exp_alerts: []}

  - name: one certificate comes within 30 days of its expiry, and another expires
    interval: 1m
    input_series:
      - {series: 'kelson_certificate_expiry_timestamp_seconds{instance="a", source="--cert-file"}', values: "2592600x20"}
      - {series: 'kelson_certificate_expiry_timestamp_seconds{instance="b", source="--cert-file"}', values: "300x20"}
    alert_rule_test:
      - {eval_time: 4m, alertname: KelsonCertificateExpired, exp_alerts: []}
      - {eval_time: 9m, alertname: KelsonCertificateExpiresSoon, exp_alerts: []}
      - eval_time: 10m
        alertname: KelsonCertificateExpiresSoon
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, source: --cert-file}
            exp_annotations:
              summary: "a: a certificate of --cert-file expires in 30d 0h 0m 0s"
              description: Renew it, or remove it if it is unused. kelson explain gives the steps.
              runbook: docs/src/run/alerts.md#kelsoncertificateexpiressoon
      - eval_time: 5m
        alertname: KelsonCertificateExpired
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, source: --cert-file}
            exp_annotations:
              summary: "b: a certificate of --cert-file has expired"
              description: Open connections continue, but new ones that need it fail. Renew it before you restart any member.
              runbook: docs/src/run/alerts.md#kelsoncertificateexpired

  - name: an unrestorable backup alerts across an election
    interval: 1m
    input_series:
      - {series: 'kelson_backup_healthy{job="etcd", instance="a"}', values: "1x9 0x2 stale"}
      - {series: 'kelson_backup_healthy{job="etcd", instance="b"}', values: "_x13 0x10"}
    promql_expr_test:
      - eval_time: 9m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 16m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KelsonBackupNotRestorable", job="etcd"}', value: 1}

  - name: a failing expiry alerts, and a new leader's first check does not
    interval: 1m
    input_series:
      - {series: 'kelson_backup_healthy{job="etcd", instance="a"}', values: "1x2 stale _x9 1x30"}
      - {series: 'kelson_backup_expiry_failing{job="etcd", instance="a"}', values: "0x19 1x20"}
    promql_expr_test:
      - eval_time: 12m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 37m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KelsonBackupExpiryFails", job="etcd"}', value: 1}

  - name: backup ages ignore followers and clusters without backups
    interval: 1m
    input_series:
      - {series: 'kelson_backup_kept_timestamp_seconds{job="etcd", instance="a"}', values: "1+60x10 601x730"}
      - {series: 'kelson_backup_kept_timestamp_seconds{job="etcd", instance="b"}', values: "0x740"}
      - {series: 'kelson_backup_kept_timestamp_seconds{job="none", instance="c"}', values: "0x740"}
      - {series: 'kelson_backup_snapshot_timestamp_seconds{job="etcd", instance="a"}', values: "1x740"}
      - {series: 'kelson_backup_snapshot_timestamp_seconds{job="none", instance="c"}', values: "0x740"}
    promql_expr_test:
      - eval_time: 12m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 20m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KelsonBackupStale", job="etcd"}', value: 1}
      - eval_time: 730m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KelsonBackupStale", job="etcd"}', value: 1}
          - {labels: '{alertname="KelsonBaseBackupStale", job="etcd"}', value: 1}

  - name: only a lasting KMS outage alerts
    interval: 1m
    input_series:
      - {series: 'kelson_encryption_kms_available{job="etcd", instance="a"}', values: "1 0 0 1 0x10"}
    promql_expr_test:
      - eval_time: 7m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 10m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KelsonKMSUnavailable", job="etcd"}', value: 1}

  - name: only a lasting loss of the key file alerts
    interval: 1m
    input_series:
      - {series: 'kelson_encryption_key_file_available{job="etcd", instance="a"}', values: "1 0 0 1 0x10"}
    promql_expr_test:
      - eval_time: 7m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 10m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KelsonKeyFileUnavailable", job="etcd"}', value: 1}

  - name: a degraded cluster alerts, unlike a single member or a cluster without self-healing
    interval: 1m
    input_series:
      - {series: 'etcd_server_is_leader{job="etcd", instance="a"}', values: "1x40"}
      - {series: 'etcd_server_is_leader{job="etcd", instance="b"}', values: "0x40"}
      - {series: 'kelson_autopilot_enabled{job="etcd", instance="a"}', values: "1x40"}
      - {series: 'kelson_autopilot_failure_tolerance{job="etcd", instance="a"}', values: "1x14 0x25"}
      - {series: 'kelson_autopilot_waiting{job="etcd", instance="a"}', values: "0x14 1x25"}
      - {series: 'etcd_server_is_leader{job="single", instance="c"}', values: "1x40"}
      - {series: 'kelson_autopilot_enabled{job="single", instance="c"}', values: "1x40"}
      - {series: 'kelson_autopilot_failure_tolerance{job="single", instance="c"}', values: "0x40"}
      - {series: 'etcd_server_is_leader{job="off", instance="d"}', values: "1x40"}
      - {series: 'etcd_server_is_leader{job="off", instance="e"}', values: "0x40"}
      - {series: 'kelson_autopilot_enabled{job="off", instance="d"}', values: "0x40"}
      - {series: 'kelson_autopilot_failure_tolerance{job="off", instance="d"}', values: "0x40"}
    promql_expr_test:
      - eval_time: 20m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 35m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KelsonNoFailureTolerance", job="etcd"}', value: 1}
          - {labels: '{alertname="KelsonRepairBlocked", job="etcd"}', value: 1}

  - name: a replacement alerts, unlike a leadership transfer
    interval: 1m
    input_series:
      - {series: 'kelson_autopilot_actions_total{job="etcd", instance="a", action="transfer_priority"}', values: "0 1x20"}
      - {series: 'kelson_autopilot_actions_total{job="etcd", instance="a", action="replace_dead"}', values: "0x9 1x10"}
    promql_expr_test:
      - eval_time: 5m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 12m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KelsonMemberReplaced", job="etcd"}', value: 1}

  - name: a spare that is down does not endanger the quorum
    interval: 1m
    input_series:
      - {series: 'up{job="etcd", instance="a"}', values: "1x10"}
      - {series: 'up{job="etcd", instance="b"}', values: "1x10"}
      - {series: 'up{job="etcd", instance="c"}', values: "1x10"}
      - {series: 'up{job="etcd", instance="spare"}', values: "0x10"}
      - {series: 'etcd_server_is_leader{job="etcd", instance="a"}', values: "1x10"}
      - {series: 'kelson_autopilot_failure_tolerance{job="etcd", instance="a"}', values: "1x10"}
    promql_expr_test:
      - eval_time: 10m
        expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="KelsonMemberDown", job="etcd"}', value: 1}

  - name: the new leader has no backup location
    interval: 1m
    input_series:
      - {series: 'kelson_backup_healthy{job="kelson",instance="a"}', values: 1x20 stale}
    alert_rule_test:
      - {eval_time: 20m, alertname: KelsonBackupsStopped}
      - eval_time: 40m
        alertname: KelsonBackupsStopped
        exp_alerts:
          - exp_labels: {severity: critical, job: kelson}
            exp_annotations:
              summary: "kelson: no member makes backups any more"
              description: Only the leader makes backups. Give every member the same --backup-dir or --backup-url.
              runbook: docs/src/run/alerts.md#kelsonbackupsstopped
