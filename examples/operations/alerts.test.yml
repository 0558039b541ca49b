# Unit tests for alerts.yml. Run with: promtool test rules alerts.test.yml alerts.week.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: missing metrics fire an alert that resolves after an hour
    interval: 1m
    input_series:
      - &healthy { series: 'outbox_pending_events{job="depot"}', values: 0+0x200 }
      - { series: 'outbox_pending_events{job="shop",instance="1"}', values: 0+0x100 stale }
      - { series: 'outbox_pending_events{job="shop",instance="2"}', values: 0+0x110 stale }
    promql_expr_test:
      - { expr: &firing 'max by (alertname) (ALERTS{alertstate="firing"})', eval_time: 120m, exp_samples: [] }
      - { expr: *firing, eval_time: 121m, exp_samples: [{ labels: '{alertname="OutboxMetricsMissing"}', value: 1 }] }
      - { expr: *firing, eval_time: 171m, exp_samples: [] }

  - name: a replaced pod neither fires an alert nor restarts one
    interval: 1m
    input_series:
      - { series: 'outbox_pending_events{job="pods",namespace="shop",pod="a",node="1",pod_template_hash="a"}', values: 0+0x70 stale }
      - { series: 'outbox_pending_events{job="pods",namespace="shop",pod="b",node="2",pod_template_hash="b"}', values: _x70 0+0x40 }
      - { series: 'outbox_table_bytes{job="pods",namespace="shop",pod="a",node="1",pod_template_hash="a"}', values: 1+0x70 stale }
      - { series: 'outbox_table_bytes{job="pods",namespace="shop",pod="b",node="2",pod_template_hash="b"}', values: _x70 1+0x40 }
      - { series: 'outbox_finding{job="pods",namespace="shop",pod="a",node="1",finding="OutboxConsumerPaused",name="billing",severity="warning",delay="1h"}', values: 0+0x39 1+0x30 stale }
      - { series: 'outbox_finding{job="pods",namespace="shop",pod="b",node="2",finding="OutboxConsumerPaused",name="billing",severity="warning",delay="1h"}', values: _x70 1+0x40 }
    promql_expr_test:
      - { expr: &findings 'count by (alertname, finding) (ALERTS{alertstate="firing"})', eval_time: 99m, exp_samples: [] }
      - { expr: *findings, eval_time: 100m, exp_samples: [
          { labels: '{alertname="OutboxWarning",finding="OutboxConsumerPaused"}', value: 1 }] }

  - name: each finding fires after its delay, until it clears
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_finding{job="depot",finding="OutboxConsumerStopped",name="billing",severity="critical",delay="15s"}', values: 1+0x15 0 }
      - { series: 'outbox_finding{job="depot",finding="OutboxConsumerConflict",name="billing",severity="critical",delay="1m"}', values: 1+0x15 0 }
      - { series: 'outbox_finding{job="depot",finding="OutboxConsumerGap",name="billing",severity="warning",delay="1m"}', values: 1+0x15 0 }
      - { series: 'outbox_finding{job="depot",finding="OutboxNoRelay",severity="critical",delay="5m"}', values: 1+0x15 0 }
      - { series: 'outbox_finding{job="depot",finding="OutboxTimersOverdue",severity="warning",delay="5m"}', values: 1+0x15 0 }
      - { series: 'outbox_finding{job="depot",finding="OutboxSlotLags",name="shop",severity="warning",delay="15m"}', values: 1+0x15 0 }
    promql_expr_test:
      - { expr: *findings, eval_time: 0m, exp_samples: [] }
      - { expr: *findings, eval_time: 1m, exp_samples: [
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerStopped"}', value: 1 },
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerConflict"}', value: 1 },
          { labels: '{alertname="OutboxWarning",finding="OutboxConsumerGap"}', value: 1 }] }
      - { expr: *findings, eval_time: 4m, exp_samples: [
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerStopped"}', value: 1 },
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerConflict"}', value: 1 },
          { labels: '{alertname="OutboxWarning",finding="OutboxConsumerGap"}', value: 1 }] }
      - { expr: *findings, eval_time: 5m, exp_samples: [
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerStopped"}', value: 1 },
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerConflict"}', value: 1 },
          { labels: '{alertname="OutboxWarning",finding="OutboxConsumerGap"}', value: 1 },
          { labels: '{alertname="OutboxCritical",finding="OutboxNoRelay"}', value: 1 },
          { labels: '{alertname="OutboxWarning",finding="OutboxTimersOverdue"}', value: 1 }] }
      - { expr: *findings, eval_time: 14m, exp_samples: [
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerStopped"}', value: 1 },
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerConflict"}', value: 1 },
          { labels: '{alertname="OutboxWarning",finding="OutboxConsumerGap"}', value: 1 },
          { labels: '{alertname="OutboxCritical",finding="OutboxNoRelay"}', value: 1 },
          { labels: '{alertname="OutboxWarning",finding="OutboxTimersOverdue"}', value: 1 }] }
      - { expr: *findings, eval_time: 15m, exp_samples: [
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerStopped"}', value: 1 },
          { labels: '{alertname="OutboxCritical",finding="OutboxConsumerConflict"}', value: 1 },
          { labels: '{alertname="OutboxWarning",finding="OutboxConsumerGap"}', value: 1 },
          { labels: '{alertname="OutboxCritical",finding="OutboxNoRelay"}', value: 1 },
          { labels: '{alertname="OutboxWarning",finding="OutboxTimersOverdue"}', value: 1 },
          { labels: '{alertname="OutboxWarning",finding="OutboxSlotLags"}', value: 1 }] }
      - { expr: *findings, eval_time: 16m, exp_samples: [] }

  - name: a missing relay fires, but a four-minute deployment does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_finding{job="depot",finding="OutboxNoRelay",severity="critical",delay="5m"}', values: 1+0x3 0+0x5 1+0x9 }
    promql_expr_test:
      - { expr: *findings, eval_time: 3m, exp_samples: [] }
      - { expr: *findings, eval_time: 14m, exp_samples: [] }
      - { expr: *findings, eval_time: 15m, exp_samples: [
          { labels: '{alertname="OutboxCritical",finding="OutboxNoRelay"}', value: 1 }] }

  - name: replicas that all sample raise one alert, which links to the runbook
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_finding{job="depot",instance="1",database="a",finding="OutboxSagaStuck",name="checkout",severity="critical",delay="5m"}', values: 1+0x9 }
      - { series: 'outbox_finding{job="depot",instance="2",database="a",finding="OutboxSagaStuck",name="checkout",severity="critical",delay="5m"}', values: 1+0x9 }
      - { series: 'outbox_finding{job="depot",instance="3",database="a",finding="OutboxSagaStuck",name="checkout",severity="critical",delay="5m"}', values: 0+0x9 }
    promql_expr_test:
      - { expr: *findings, eval_time: 5m, exp_samples: [
          { labels: '{alertname="OutboxCritical",finding="OutboxSagaStuck"}', value: 1 }] }
    alert_rule_test:
      - alertname: OutboxCritical
        eval_time: 5m
        exp_alerts:
          - exp_labels: { job: depot, database: a, finding: OutboxSagaStuck, name: checkout, severity: critical, delay: 5m }
            exp_annotations:
              summary: OutboxSagaStuck for checkout in a
              description: Run `outbox doctor` on this database to see the details and a remedy.
              runbook_url: http://localhost:3000/runbooks.html#outboxsagastuck

  - name: a healthy namespace does not hide another
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_finding{job="pods",namespace="staging",database="db:5432/shop",finding="OutboxNoRelay",severity="critical",delay="5m"}', values: 0+0x9 }
      - { series: 'outbox_finding{job="pods",namespace="shop",database="db:5432/shop",finding="OutboxNoRelay",severity="critical",delay="5m"}', values: 1+0x9 }
    promql_expr_test:
      - { expr: 'max by (alertname, namespace) (ALERTS{alertstate="firing"})', eval_time: 5m, exp_samples: [
          { labels: '{alertname="OutboxCritical",namespace="shop"}', value: 1 }] }

  - name: a healthy shard hides neither a shard without a relay nor an unreachable one
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_finding{job="depot",database="a",finding="OutboxNoRelay",severity="critical",delay="5m"}', values: 0+0x9 }
      - { series: 'outbox_finding{job="depot",database="b",finding="OutboxNoRelay",severity="critical",delay="5m"}', values: 1+0x9 }
      - { series: 'outbox_sample_failed{job="depot",database="a"}', values: 0+0x9 }
      - { series: 'outbox_sample_failed{job="depot",database="c"}', values: 1+0x9 }
    promql_expr_test:
      - { expr: 'max by (alertname, database) (ALERTS{alertstate="firing"})', eval_time: 5m, exp_samples: [
          { labels: '{alertname="OutboxCritical",database="b"}', value: 1 },
          { labels: '{alertname="OutboxSampleFails",database="c"}', value: 1 }] }

  - name: a service without a sampler fires, although it exports counters
    interval: 1m
    input_series:
      - { series: 'outbox_published_events_total{job="depot"}', values: 0+9x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - { expr: *firing, eval_time: 10m, exp_samples: [
          { labels: '{alertname="OutboxMetricsMissing"}', value: 1 }] }

  - name: a broker outage fires, but restarts and occasional timeouts do not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_publish_unavailable_total{job="restarts"}', values: 0+0x5 250+0x60 }
      - { series: 'outbox_publish_unavailable_total{job="busy"}', values: 0 0 1 1 2 2 3 3 4 4 5 5 6 6 7 7 8 8 9 9 10 10 11 11 12 12 13 13 14 14 }
      - { series: 'outbox_publish_unavailable_total{job="outage"}', values: 0+0x9 0+2x60 }
    promql_expr_test:
      - { expr: *firing, eval_time: 20m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 28m,
          exp_samples: [{ labels: 'ALERTS{alertname="OutboxBrokerUnavailable",alertstate="firing",job="outage",severity="critical"}', value: 1 }] }

  - name: a growing backlog fires, but a draining backlog does not
    interval: 1m
    input_series:
      - { series: 'outbox_pending_events{job="import"}', values: 0+0x9 1000000-50000x20 0+0x30 }
      - { series: 'outbox_oldest_ready_age_seconds{job="import"}', values: 0+0x9 0+12x20 0+0x30 }
      - { series: 'outbox_pending_events{job="depot"}', values: 0+100x60 }
      - { series: 'outbox_oldest_ready_age_seconds{job="depot"}', values: 0+4x60 }
    promql_expr_test:
      - { expr: *firing, eval_time: 30m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 32m,
          exp_samples: [{ labels: 'ALERTS{alertname="OutboxBacklogGrows",alertstate="firing",job="depot",severity="warning"}', value: 1 }] }

  - name: persistent cleanup failures fire, but a short outage does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_cleanup_failures_total{job="depot"}', values: 0 0+1x10 10+0x80 10+1x100 }
    promql_expr_test:
      - { expr: *firing, eval_time: 90m, exp_samples: [] }
      - { expr: *firing, eval_time: 160m, exp_samples: [{ labels: '{alertname="OutboxCleanupFails"}', value: 1 }] }

  - name: persistent write errors fire, but brief errors do not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_write_errors_total{job="depot",consumer="billing"}', values: 0 9 11+0x60 11+2x40 }
    promql_expr_test:
      - { expr: &consumers 'max by (alertname, consumer) (ALERTS{alertstate="firing"})', eval_time: 60m, exp_samples: [] }
      - { expr: *consumers, eval_time: 100m, exp_samples: [{ labels: '{alertname="OutboxConsumerWriteErrors",consumer="billing"}', value: 1 }] }

  - name: consumer lag fires only if most events are late
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="notices",le="1"}', values: 0+200x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="notices",le="600"}', values: 0+300x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="notices",le="+Inf"}', values: 0+300x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="billing",le="1"}', values: 0+100x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="billing",le="600"}', values: 0+300x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="billing",le="+Inf"}', values: 0+300x60 }
    promql_expr_test:
      - { expr: *consumers, eval_time: 15m, exp_samples: [] }
      - { expr: *consumers, eval_time: 16m, exp_samples: [{ labels: '{alertname="OutboxConsumerLags",consumer="billing"}', value: 1 }] }

  - name: a job that keeps being superseded fires, but the backlog after a pause does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_superseded_events_total{job="depot",consumer="cleanup"}', values: 0 48+0x29 49+1x39 }
    promql_expr_test:
      - { expr: *firing, eval_time: 55m, exp_samples: [] }
      - { expr: *firing, eval_time: 65m, exp_samples: [{ labels: '{alertname="OutboxJobSuperseded"}', value: 1 }] }
