# Tests that span a week and therefore use an hourly evaluation interval.
rule_files: [alerts.yml]
evaluation_interval: 1h
tests:
  - name: doubling within a week fires only for large tables
    interval: 1h
    input_series:
      - { series: 'outbox_pending_events{job="depot"}', values: 0+0x200 }
      - { series: 'outbox_table_bytes{job="depot",table="outbox_events"}', values: 5000000000+60000000x200 }
      - { series: 'outbox_table_bytes{job="depot",table="outbox_idempotency_keys"}', values: 5000+60x200 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 168h, exp_samples: [] }
      - { expr: 'max by (alertname, table) (ALERTS{alertstate="firing"})', eval_time: 169h,
          exp_samples: [{ labels: '{alertname="OutboxTableGrows",table="outbox_events"}', value: 1 }] }

  - name: a loss fires at once, and an unknown or stale verification after a day
    interval: 1h
    input_series:
      - { series: 'outbox_pending_events{job="depot"}', values: 0+0x30 }
      - { series: 'outbox_verify_result{job="depot",consumer="lost"}', values: 2+0x30 }
      - { series: 'outbox_verify_result{job="depot",consumer="unknown"}', values: 1+0x30 }
      - { series: 'outbox_verify_result{job="depot",consumer="busy"}', values: 1+0x10 0 1+0x18 }
      - { series: 'outbox_verify_age_seconds{job="depot",consumer="stale"}', values: 0+3600x30 }
    promql_expr_test:
      - { expr: 'max by (alertname, consumer) (ALERTS{alertstate="firing"})', eval_time: 23h,
          exp_samples: [{ labels: '{alertname="OutboxVerifyLost",consumer="lost"}', value: 1 }] }
      - { expr: 'max by (alertname, consumer) (ALERTS{alertstate="firing"})', eval_time: 27h, exp_samples: [
          { labels: '{alertname="OutboxVerifyLost",consumer="lost"}', value: 1 },
          { labels: '{alertname="OutboxVerifyUnknown",consumer="unknown"}', value: 1 },
          { labels: '{alertname="OutboxVerifyStale",consumer="stale"}', value: 1 }] }
