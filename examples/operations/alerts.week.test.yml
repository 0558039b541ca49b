# Tests that span days or weeks and therefore use an hourly evaluation interval.
rule_files: [alerts.yml]
evaluation_interval: 1h
tests:
  - name: steady growth fires only for large tables
    interval: 1h
    input_series:
      - { series: 'outbox_pending_events{job="depot"}', values: 0+0x300 }
      # Grows by 0.5 GB a day, to 182 GB.
      - { series: 'outbox_table_bytes{job="depot",table="outbox_events"}', values: 176000000000+20833333x300 }
      # Has just passed 10 GB.
      - { series: 'outbox_table_bytes{job="depot",table="outbox_consumer_processed"}', values: 10000000000+20833333x300 }
      # A permanent table above 100 GB.
      - { series: 'outbox_table_bytes{job="depot",table="outbox_consumer_positions"}', values: 110000000000+20833333x300 }
      # The rest are silent: a permanent table below 100 GB, a plateau, one jump and a small table.
      - { series: 'outbox_table_bytes{job="depot",table="outbox_sequences"}', values: 60000000000+20833333x300 }
      - { series: 'outbox_table_bytes{job="depot",table="outbox_consumer_effects"}', values: 50000000000+20833333x140 52916666620+0x159 }
      - { series: 'outbox_table_bytes{job="depot",table="outbox_consumer_sagas"}', values: 20000000000+0x200 90000000000+0x99 }
      - { series: 'outbox_table_bytes{job="depot",table="outbox_idempotency_keys"}', values: 5000+20833333x300 }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 288h, exp_samples: [] }
      - { expr: 'max by (alertname, table) (ALERTS{alertstate="firing"})', eval_time: 289h, exp_samples: [
          { labels: '{alertname="OutboxTableGrows",table="outbox_events"}', value: 1 },
          { labels: '{alertname="OutboxTableGrows",table="outbox_consumer_processed"}', value: 1 },
          { labels: '{alertname="OutboxTableGrows",table="outbox_consumer_positions"}', value: 1 }] }

  - name: an unknown verification fires after a day
    interval: 1h
    input_series:
      - { series: 'outbox_pending_events{job="depot"}', values: 0+0x30 }
      - { series: 'outbox_finding{job="depot",finding="OutboxVerifyUnknown",name="unknown",severity="warning",delay="1d"}', values: 1+0x30 }
      - { series: 'outbox_finding{job="depot",finding="OutboxVerifyUnknown",name="busy",severity="warning",delay="1d"}', values: 1+0x10 0 1+0x18 }
    promql_expr_test:
      - { expr: &names 'max by (alertname, name) (ALERTS{alertstate="firing"})', eval_time: 23h, exp_samples: [] }
      - { expr: *names, eval_time: 27h, exp_samples: [
          { labels: '{alertname="OutboxWarning",name="unknown"}', value: 1 }] }
