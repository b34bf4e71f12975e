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
              summary: "etcd is without 1 of its members: writes have stopped, or stop with the next"
              description: Writes stop without more than half of the members. Start the missing ones, or replace those whose disks are lost.
      - eval_time: 15m
        alertname: KelsonMemberDown
        exp_alerts:
          - exp_labels: {severity: warning, job: etcd, instance: c}
            exp_annotations:
              summary: c is down
              description: The others go on. Its log says why it ended; it catches up by itself once it runs.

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
              description: Writes are refused once it is full. Compact, delete (/debug/prefixes says what takes the room), or raise --quota-backend-bytes.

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
      - eval_time: 5m
        alertname: KelsonCertificateExpired
        exp_alerts:
          - exp_labels: {severity: critical, instance: b, source: --cert-file}
            exp_annotations:
              summary: "b: a certificate of --cert-file has expired"
              description: Open connections continue, but new ones that need it fail. Renew it before you restart any member.
