# What each alert fires at, and what it leaves alone: promtool test rules alerts.test.yml alerts.week.test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a job's metrics are gone, and forgotten after an hour
    interval: 1m
    input_series:
      - &well { series: 'outbox_pending_events{job="depot"}', values: 0+0x200 }
      - { series: 'outbox_pending_events{job="shop",instance="1"}', values: 0+0x100 stale }
      - { series: 'outbox_pending_events{job="shop",instance="2"}', values: 0+0x110 stale }
    promql_expr_test:
      - { expr: &firing 'max by (alertname) (ALERTS{alertstate="firing"})', eval_time: 120m, exp_samples: [] }
      - { expr: *firing, eval_time: 121m, exp_samples: [{ labels: '{alertname="OutboxMetricsMissing"}', value: 1 }] }
      - { expr: *firing, eval_time: 171m, exp_samples: [] }

  - name: no relay, after a deployment that took four minutes
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_live_relays{job="depot"}', values: 0+0x3 1+0x5 0+0x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - { expr: *firing, eval_time: 15m, exp_samples: [{ labels: '{alertname="OutboxNoRelay"}', value: 1 }] }

  - name: lanes that no relay takes
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_live_relays{job="depot"}', values: 2+0x9 }
      - { series: 'outbox_unclaimed_lanes{job="depot"}', values: 32+0x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - { expr: *firing, eval_time: 5m, exp_samples: [{ labels: '{alertname="OutboxLanesUnclaimed"}', value: 1 }] }

  - name: a broker that restarts, a time-out now and then, and a broker that is away
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_publish_unavailable_total{job="restarts"}', values: 0+0x5 250+0x60 }
      - { series: 'outbox_publish_unavailable_total{job="busy"}', values: 0 0 1 1 2 2 3 3 4 4 5 5 6 6 7 7 8 8 9 9 10 10 11 11 12 12 13 13 14 14 }
      - { series: 'outbox_publish_unavailable_total{job="away"}', values: 0+0x9 0+2x60 }
    promql_expr_test:
      - { expr: *firing, eval_time: 20m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 28m,
          exp_samples: [{ labels: 'ALERTS{alertname="OutboxBrokerUnavailable",alertstate="firing",job="away",severity="critical"}', value: 1 }] }

  - name: an event in quarantine does not hide that others wait
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_oldest_ready_age_seconds{job="depot"}', values: 0+60x60 }
      - { series: 'outbox_held_aggregates{job="depot",state="quarantined"}', values: 0+0x20 1+0x20 }
      - { series: 'outbox_held_aggregates{job="depot",state="scheduled"}', values: 9+0x60 }
    promql_expr_test:
      - { expr: *firing, eval_time: 6m, exp_samples: [] }
      - { expr: *firing, eval_time: 7m, exp_samples: [{ labels: '{alertname="OutboxEventsNotPublished"}', value: 1 }] }
      - { expr: *firing, eval_time: 22m, exp_samples: [
          { labels: '{alertname="OutboxEventsNotPublished"}', value: 1 }, { labels: '{alertname="OutboxEventsQuarantined"}', value: 1 }] }

  - name: an event that is tried for some minutes, and one without end
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_held_aggregates{job="depot",state="retrying"}', values: 0 1+0x4 0 2+0x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 21m, exp_samples: [] }
      - { expr: *firing, eval_time: 22m, exp_samples: [{ labels: '{alertname="OutboxEventsRetried"}', value: 1 }] }

  - name: a backlog after an import shrinks, another grows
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

  - name: cleanup fails at each pass, not only while the database was away
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_cleanup_failures_total{job="depot"}', values: 0 0+1x10 10+0x80 10+1x100 }
    promql_expr_test:
      - { expr: *firing, eval_time: 90m, exp_samples: [] }
      - { expr: *firing, eval_time: 160m, exp_samples: [{ labels: '{alertname="OutboxCleanupFails"}', value: 1 }] }

  - name: what only a person can mend at a consumer
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="notices",reason="quarantined"}', values: 1+0x9 }
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="billing",reason="sequence_conflict"}', values: 1+0x9 }
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="billing",reason="failing"}', values: 50+0x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 0m, exp_samples: [] }
      - { expr: *firing, eval_time: 1m, exp_samples: [
          { labels: '{alertname="OutboxConsumerConflict"}', value: 1 }, { labels: '{alertname="OutboxConsumerQuarantined"}', value: 1 }] }

  - name: a consumer that waits, first for a minute, then too long
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="billing",reason="gap"}', values: 0 60 0 0+60x90 }
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="notices",reason="newer_version"}', values: 0 60 0 0+60x90 }
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="search",reason="behind_parked"}', values: 0 60 0 0+60x90 }
      # Waits behind the gap, which is told already.
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="billing",reason="behind_parked"}', values: 0 60 0 0+60x90 }
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="billing",reason="gap"}', values: 1+0x90 }
    promql_expr_test:
      - { expr: &consumers 'max by (alertname, consumer) (ALERTS{alertstate="firing"})', eval_time: 14m, exp_samples: [] }
      - { expr: *consumers, eval_time: 15m, exp_samples: [{ labels: '{alertname="OutboxConsumerGap",consumer="billing"}', value: 1 }] }
      - { expr: *consumers, eval_time: 75m, exp_samples: [
          { labels: '{alertname="OutboxConsumerGap",consumer="billing"}', value: 1 },
          { labels: '{alertname="OutboxConsumerKeptOut",consumer="search"}', value: 1 },
          { labels: '{alertname="OutboxConsumerTooOld",consumer="notices"}', value: 1 }] }

  - name: a rebuild that died with a failing event, and an event that is tried again after hours in quarantine
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="search",reason="behind_parked"}', values: 3660+60x30 }
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="search",reason="failing"}', values: 1+0x30 }
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="billing",reason="behind_parked"}', values: 7200+60x14 0+0x15 }
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="billing",reason="quarantined"}', values: 1+0x9 0+0x20 }
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="billing",reason="failing"}', values: 0+0x9 1+0x4 0+0x15 }
    promql_expr_test:
      - { expr: *consumers, eval_time: 9m, exp_samples: [{ labels: '{alertname="OutboxConsumerQuarantined",consumer="billing"}', value: 1 }] }
      - { expr: *consumers, eval_time: 25m, exp_samples: [{ labels: '{alertname="OutboxConsumerKeptOut",consumer="search"}', value: 1 }] }

  - name: a consumer's database that refuses an event for two minutes, and later without end
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_consumer_write_errors_total{job="depot",consumer="billing"}', values: 0 9 11+0x60 11+2x40 }
    promql_expr_test:
      - { expr: *consumers, eval_time: 60m, exp_samples: [] }
      - { expr: *consumers, eval_time: 100m, exp_samples: [{ labels: '{alertname="OutboxConsumerRefused",consumer="billing"}', value: 1 }] }

  - name: a consumer of which a third is late, and one that is behind
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="notices",le="1"}', values: 0+200x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="notices",le="600"}', values: 0+300x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="notices",le="+Inf"}', values: 0+300x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="billing",le="1"}', values: 0+100x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="billing",le="600"}', values: 0+300x60 }
      - { series: 'outbox_consumer_lag_seconds_bucket{job="depot",consumer="billing",le="+Inf"}', values: 0+300x60 }
    promql_expr_test:
      - { expr: *consumers, eval_time: 15m, exp_samples: [] }
      - { expr: *consumers, eval_time: 16m, exp_samples: [{ labels: '{alertname="OutboxConsumerLags",consumer="billing"}', value: 1 }] }

  - name: the database does not keep up
    interval: 1m
    input_series:
      - *well
      - { series: 'outbox_notify_queue_usage_ratio{job="depot"}', values: 0.6+0x60 }
      - { series: 'outbox_dead_rows{job="depot",table="outbox_pending"}', values: 2000000+0x60 }
      - { series: 'outbox_dead_rows{job="depot",table="outbox_events"}', values: 9000000+0x60 }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [{ labels: '{alertname="OutboxNotifyQueueFills"}', value: 1 }] }
      - { expr: 'max by (alertname, table) (ALERTS{alertstate="firing"})', eval_time: 30m, exp_samples: [
          { labels: '{alertname="OutboxNotifyQueueFills"}', value: 1 },
          { labels: '{alertname="OutboxDeadRows",table="outbox_pending"}', value: 1 }] }
