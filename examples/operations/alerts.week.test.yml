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
