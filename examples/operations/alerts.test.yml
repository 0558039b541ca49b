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
      - { series: 'outbox_consumer_paused{job="pods",namespace="shop",pod="a",node="1",pod_template_hash="a"}', values: 0+0x39 1+0x30 stale }
      - { series: 'outbox_consumer_paused{job="pods",namespace="shop",pod="b",node="2",pod_template_hash="b"}', values: _x70 1+0x40 }
    promql_expr_test:
      - { expr: *firing, eval_time: 99m, exp_samples: [] }
      - { expr: *firing, eval_time: 100m, exp_samples: [{ labels: '{alertname="OutboxConsumerPaused"}', value: 1 }] }

  - name: a healthy namespace does not hide another
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_live_relays{job="pods",namespace="staging",database="db:5432/shop"}', values: 1+0x9 }
      - { series: 'outbox_live_relays{job="pods",namespace="shop",database="db:5432/shop"}', values: 0+0x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [{ labels: '{alertname="OutboxNoRelay"}', value: 1 }] }

  - name: a missing relay fires, but a four-minute deployment does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_live_relays{job="depot"}', values: 0+0x3 1+0x5 0+0x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - { expr: *firing, eval_time: 15m, exp_samples: [{ labels: '{alertname="OutboxNoRelay"}', value: 1 }] }

  - name: a healthy shard hides neither a shard without a relay nor an unreachable one
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_live_relays{job="depot",database="a"}', values: 1+0x9 }
      - { series: 'outbox_live_relays{job="depot",database="b"}', values: 0+0x9 }
      - { series: 'outbox_sample_failed{job="depot",database="a"}', values: 0+0x9 }
      - { series: 'outbox_sample_failed{job="depot",database="c"}', values: 1+0x9 }
    promql_expr_test:
      - expr: 'max by (alertname, database) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="OutboxNoRelay",database="b"}', value: 1 }
          - { labels: '{alertname="OutboxSampleFails",database="c"}', value: 1 }

  - name: unclaimed lanes fire after five minutes
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_live_relays{job="depot"}', values: 2+0x9 }
      - { series: 'outbox_unclaimed_lanes{job="depot"}', values: 32+0x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - { expr: *firing, eval_time: 5m, exp_samples: [{ labels: '{alertname="OutboxLanesUnclaimed"}', value: 1 }] }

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

  - name: a quarantined event does not suppress the alert for unpublished events
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_oldest_ready_age_seconds{job="depot"}', values: 0+60x60 }
      - { series: 'outbox_parked_aggregates{job="depot",state="quarantined"}', values: 0+0x20 1+0x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 6m, exp_samples: [] }
      - { expr: *firing, eval_time: 7m, exp_samples: [{ labels: '{alertname="OutboxEventsNotPublished"}', value: 1 }] }
      - { expr: *firing, eval_time: 22m, exp_samples: [
          { labels: '{alertname="OutboxEventsNotPublished"}', value: 1 }, { labels: '{alertname="OutboxEventsQuarantined"}', value: 1 }] }

  - name: persistent retries fire, but brief retries do not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_parked_aggregates{job="depot",state="retrying"}', values: 0 1+0x4 0 2+0x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 21m, exp_samples: [] }
      - { expr: *firing, eval_time: 22m, exp_samples: [{ labels: '{alertname="OutboxEventsRetried"}', value: 1 }] }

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

  - name: overdue timers raise an alert, but a four-minute delay does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_overdue_timers{job="depot"}', values: 9+0x3 0+0x5 1+0x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 3m, exp_samples: [] }
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - { expr: *firing, eval_time: 15m, exp_samples: [{ labels: '{alertname="OutboxTimersOverdue"}', value: 1 }] }

  - name: persistent cleanup failures fire, but a short outage does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_cleanup_failures_total{job="depot"}', values: 0 0+1x10 10+0x80 10+1x100 }
    promql_expr_test:
      - { expr: *firing, eval_time: 90m, exp_samples: [] }
      - { expr: *firing, eval_time: 160m, exp_samples: [{ labels: '{alertname="OutboxCleanupFails"}', value: 1 }] }

  - name: quarantined and conflicting consumer events fire after one minute
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="notices",reason="quarantined"}', values: 1+0x9 }
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="billing",reason="sequence_conflict"}', values: 1+0x9 }
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="billing",reason="failing"}', values: 50+0x9 }
    promql_expr_test:
      - { expr: *firing, eval_time: 0m, exp_samples: [] }
      - { expr: *firing, eval_time: 1m, exp_samples: [
          { labels: '{alertname="OutboxConsumerConflict"}', value: 1 }, { labels: '{alertname="OutboxConsumerQuarantined"}', value: 1 }] }

  - name: parked events fire only after the threshold for their reason
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="billing",reason="gap"}', values: 0 60 0 0+60x90 }
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="notices",reason="newer_version"}', values: 0 60 0 0+60x90 }
      # Parked behind the gap, which has its own alert.
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="billing",reason="behind_parked"}', values: 0 60 0 0+60x90 }
      - { series: 'outbox_consumer_parked_events{job="depot",consumer="billing",reason="gap"}', values: 1+0x90 }
    promql_expr_test:
      - { expr: &consumers 'max by (alertname, consumer) (ALERTS{alertstate="firing"})', eval_time: 14m, exp_samples: [] }
      - { expr: *consumers, eval_time: 15m, exp_samples: [{ labels: '{alertname="OutboxConsumerGap",consumer="billing"}', value: 1 }] }
      - { expr: *consumers, eval_time: 75m, exp_samples: [
          { labels: '{alertname="OutboxConsumerGap",consumer="billing"}', value: 1 },
          { labels: '{alertname="OutboxConsumerTooOld",consumer="notices"}', value: 1 }] }

  - name: a consumer that keeps needing attention fires, but one that is soon given a start does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_needs_attention{job="depot",consumer="search"}', values: 1+0x9 0 }
      - { series: 'outbox_consumer_needs_attention{job="depot",consumer="billing"}', values: 1+0x3 0+0x6 }
    promql_expr_test:
      - { expr: *consumers, eval_time: 3m, exp_samples: [] }
      - { expr: *consumers, eval_time: 5m, exp_samples: [{ labels: '{alertname="OutboxConsumerNeedsAttention",consumer="search"}', value: 1 }] }
      - { expr: *consumers, eval_time: 10m, exp_samples: [] }

  - name: a halted projection fires with its event until the repair, but a brief halt does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_projection_halted_seconds{job="depot",consumer="search",event_id="a"}', values: 10+60x3 0+0x8 }
      - { series: 'outbox_projection_halted_seconds{job="depot",consumer="search",event_id="b"}', values: 0+0x3 10+60x6 0 }
    promql_expr_test:
      - { expr: &events 'max by (alertname, event_id) (ALERTS{alertstate="firing"})', eval_time: 3m, exp_samples: [] }
      - { expr: *events, eval_time: 8m, exp_samples: [] }
      - { expr: *events, eval_time: 9m, exp_samples: [{ labels: '{alertname="OutboxProjectionHalted",event_id="b"}', value: 1 }] }
      - { expr: *events, eval_time: 11m, exp_samples: [] }

  - name: a projection that lags by over five minutes fires, unless it is paused
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_projection_lag_seconds{job="depot",consumer="search"}', values: 0+60x9 }
      - { series: 'outbox_projection_lag_seconds{job="depot",consumer="totals"}', values: 0+60x9 }
      - { series: 'outbox_consumer_paused{job="depot",consumer="totals"}', values: 1+0x9 }
    promql_expr_test:
      - { expr: *consumers, eval_time: 6m, exp_samples: [] }
      - { expr: *consumers, eval_time: 7m, exp_samples: [{ labels: '{alertname="OutboxProjectionLags",consumer="search"}', value: 1 }] }

  - name: a document that fails for five minutes fires, until it is sent
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_index_failing_documents{job="depot",consumer="search"}', values: 0 1+0x6 0 0 }
    promql_expr_test:
      - { expr: *consumers, eval_time: 5m, exp_samples: [] }
      - { expr: *consumers, eval_time: 6m, exp_samples: [{ labels: '{alertname="OutboxIndexDocumentsFailing",consumer="search"}', value: 1 }] }
      - { expr: *consumers, eval_time: 8m, exp_samples: [] }

  - name: a long catch-up is only a warning, and removing a stopped consumer ends its alert
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_stopped_seconds{job="depot",consumer="search"}', values: 0+0x30 }
      - { series: 'outbox_consumer_lag_events{job="depot",consumer="search"}', values: 5000+100x30 }
      - { series: 'outbox_consumer_stopped_seconds{job="depot",consumer="billing"}', values: 60+60x9 0+0x20 }
    promql_expr_test:
      - { expr: 'max by (severity, consumer) (ALERTS)', eval_time: 30m, exp_samples: [{ labels: '{severity="warning",consumer="search"}', value: 1 }] }

  - name: persistent write errors fire, but brief errors do not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_write_errors_total{job="depot",consumer="billing"}', values: 0 9 11+0x60 11+2x40 }
    promql_expr_test:
      - { expr: *consumers, eval_time: 60m, exp_samples: [] }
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

  - name: a stopped consumer fires, but a restart does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_stopped_seconds{job="depot",consumer="billing"}', values: 0 20 0 40+60x3 0+0x3 }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m, exp_samples: [] }
      - { expr: *firing, eval_time: 4m, exp_samples: [{ labels: '{alertname="OutboxConsumerStopped"}', value: 1 }] }
      - { expr: *firing, eval_time: 7m, exp_samples: [] }

  - name: an instance that stays unready fires, but a short outage does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_instances{job="depot",consumer="billing"}', values: 2+0x12 }
      - { series: 'outbox_consumer_ready_instances{job="depot",consumer="billing"}', values: 2 0 0 2 1+0x8 }
    promql_expr_test:
      - { expr: *firing, eval_time: 7m, exp_samples: [] }
      - { expr: *firing, eval_time: 10m, exp_samples: [{ labels: '{alertname="OutboxConsumerNotReady"}', value: 1 }] }

  - name: a lasting lag, a stall and dropped messages fire, but a burst does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_lag_events{job="depot",consumer="burst"}', values: 9000+0x9 0+0x20 }
      - { series: 'outbox_consumer_lag_events{job="depot",consumer="slow"}', values: 2000+0x30 }
      - { series: 'outbox_consumer_stalled{job="depot",consumer="stalled"}', values: 1+0x30 }
      - { series: 'outbox_consumer_lost_messages{job="depot",consumer="trimmed"}', values: 0+0x14 1+0x15 }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - { expr: 'max by (alertname, consumer) (ALERTS{alertstate="firing"})', eval_time: 20m, exp_samples: [
          { labels: '{alertname="OutboxConsumerBehind",consumer="slow"}', value: 1 },
          { labels: '{alertname="OutboxConsumerBehind",consumer="stalled"}', value: 1 },
          { labels: '{alertname="OutboxConsumerLostMessages",consumer="trimmed"}', value: 1 }] }

  - name: an unavailable dependency fires after fifteen minutes
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="crm",reason="unavailable"}', values: 0+60x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 15m, exp_samples: [] }
      - { expr: *firing, eval_time: 18m, exp_samples: [{ labels: '{alertname="OutboxConsumerDependencyUnavailable"}', value: 1 }] }

  - name: a failing event fires after three minutes, unless it halts a projection
    interval: 15s
    input_series:
      - *healthy
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="mail",reason="failing"}', values: 0+15x20 }
      - { series: 'outbox_consumer_oldest_parked_seconds{job="depot",consumer="totals",reason="failing"}', values: 0+15x20 }
      - { series: 'outbox_projection_halted_seconds{job="depot",consumer="totals",event_id="7"}', values: 0+15x20 }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m, exp_samples: [] }
      - { expr: 'max by (alertname, consumer) (ALERTS{alertstate="firing"})', eval_time: 4m, exp_samples: [
          { labels: '{alertname="OutboxConsumerFailing",consumer="mail"}', value: 1 }] }

  - name: a job that keeps being superseded fires, but the backlog after a pause does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_superseded_events_total{job="depot",consumer="cleanup"}', values: 0 48+0x29 49+1x39 }
    promql_expr_test:
      - { expr: *firing, eval_time: 55m, exp_samples: [] }
      - { expr: *firing, eval_time: 65m, exp_samples: [{ labels: '{alertname="OutboxJobSuperseded"}', value: 1 }] }

  - name: a pause fires after an hour, and its lag does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_consumer_paused{job="depot",consumer="billing"}', values: 1+0x70 }
      - { series: 'outbox_consumer_lag_events{job="depot",consumer="billing"}', values: 5000+0x70 }
    promql_expr_test:
      - { expr: *firing, eval_time: 59m, exp_samples: [] }
      - { expr: *firing, eval_time: 61m, exp_samples: [{ labels: '{alertname="OutboxConsumerPaused"}', value: 1 }] }

  - name: stuck and overdue sagas fire, but a late reply or a deployment does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_stuck_sagas{job="depot",saga="checkout"}', values: 1+0x3 0+0x5 1+0x9 }
      - { series: 'outbox_overdue_sagas{job="depot",saga="booking"}', values: 7+0x3 0+0x5 7+0x9 }
    promql_expr_test:
      - { expr: &sagas 'max by (alertname, saga) (ALERTS{alertstate="firing"})', eval_time: 3m, exp_samples: [] }
      - { expr: *sagas, eval_time: 14m, exp_samples: [] }
      - { expr: *sagas, eval_time: 15m, exp_samples: [
          { labels: '{alertname="OutboxSagaStuck",saga="checkout"}', value: 1 },
          { labels: '{alertname="OutboxSagaOverdue",saga="booking"}', value: 1 }] }

  - name: an outbox that Debezium publishes needs a relay only for queued events
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_live_relays{job="depot"}', values: 0+0x20 }
      - { series: 'outbox_unclaimed_lanes{job="depot"}', values: 0+0x9 64+0x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 14m, exp_samples: [] }
      - { expr: *firing, eval_time: 15m, exp_samples: [{ labels: '{alertname="OutboxNoRelay"}', value: 1 }] }

  - name: a lagging slot fires, but an import does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_slot_lag_bytes{job="depot",slot="import"}', values: 5000000000+0x12 1000+0x20 }
      - { series: 'outbox_slot_lag_bytes{job="depot",slot="busy"}', values: 500000000+0x30 }
      - { series: 'outbox_slot_lag_bytes{job="depot",slot="behind"}', values: 2000000000+0x30 }
    promql_expr_test:
      - { expr: &slots 'max by (alertname, slot) (ALERTS{alertstate="firing"})', eval_time: 12m, exp_samples: [] }
      - { expr: *slots, eval_time: 15m, exp_samples: [{ labels: '{alertname="OutboxSlotLags",slot="behind"}', value: 1 }] }

  - name: a slot fires when less than a quarter of its retention limit is left
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_slot_retention_usage_ratio{job="depot",slot="shop"}', values: 0.7+0x9 0.8+0x9 }
    promql_expr_test:
      - { expr: *slots, eval_time: 10m, exp_samples: [] }
      - { expr: *slots, eval_time: 11m, exp_samples: [{ labels: '{alertname="OutboxSlotRetentionFills",slot="shop"}', value: 1 }] }

  - name: inactive and lost slots fire, but a restart or a replaced slot does not
    interval: 1m
    input_series:
      - *healthy
      - { series: 'outbox_slot_inactive{job="depot",slot="shop"}', values: 1+0x3 0+0x5 1+0x9 }
      - { series: 'outbox_slot_lost{job="depot",slot="search"}', values: 0+0x2 1 0+0x8 1+0x9 }
    promql_expr_test:
      - { expr: *slots, eval_time: 3m, exp_samples: [] }
      - { expr: *slots, eval_time: 14m, exp_samples: [] }
      - { expr: *slots, eval_time: 15m, exp_samples: [
          { labels: '{alertname="OutboxSlotInactive",slot="shop"}', value: 1 },
          { labels: '{alertname="OutboxSlotLost",slot="search"}', value: 1 }] }
