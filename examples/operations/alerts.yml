# Outbox alerting rules for Prometheus 2.42 or later. The comments explain the thresholds.
#
# The rules assume that at least one process runs a `Sampler` for each database. All samplers of a database report the
# same gauges, so the rules keep only the labels that identify a database. Others, such as `node` and
# `pod_template_hash`, change when a pod is replaced. To route alerts by another stable label, add it to each `by`.
#
# Each runbook_url points to `mdbook serve book`; replace the host with your own. After changing a threshold, run:
#   promtool test rules alerts.test.yml alerts.week.test.yml
groups:
  - name: outbox
    rules:
      # No other alert can fire without metrics. Ten minutes allows for a deployment, and the alert for a decommissioned
      # job resolves after an hour. A consumer-only database reports no pending events, so table sizes are checked too
      # (SQLite does not report them).
      - alert: OutboxMetricsMissing
        expr: |
          (absent(outbox_pending_events) and absent(outbox_table_bytes))
          or (
            max by (cluster, namespace, job, database) (outbox_pending_events offset 1h)
            unless max by (cluster, namespace, job, database) (outbox_pending_events)
          )
          or (
            count by (cluster, namespace, job, database) (outbox_table_bytes offset 1h)
            unless count by (cluster, namespace, job, database) (outbox_table_bytes)
          )
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: Outbox metrics are missing{{ with $labels.job }} for {{ . }}{{ end }}{{ with $labels.database }} at {{ . }}{{ end }}
          runbook_url: http://localhost:3000/runbooks.html#outboxmetricsmissing

      # A process that samples several databases keeps serving the last gauges of an unreachable one. Five minutes allows
      # for a failover.
      - alert: OutboxSampleFails
        expr: min by (cluster, namespace, job, database) (outbox_sample_failed) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.database }} cannot be sampled, so its other alerts cannot fire"
          runbook_url: http://localhost:3000/runbooks.html#outboxsamplefails

      # A killed relay's heartbeat expires after 15 s. Five minutes allows for redeploying the only relay. An outbox
      # that is unused, or uses Debezium or only the database transport, needs no relay and reports no unclaimed lanes.
      - alert: OutboxNoRelay
        expr: |
          max by (cluster, namespace, job, database) (outbox_live_relays) == 0
          unless max by (cluster, namespace, job, database) (outbox_unclaimed_lanes) == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No relay is running for {{ $labels.database }}, so events are not being published
          runbook_url: http://localhost:3000/runbooks.html#outboxnorelay

      # Lanes are normally reassigned within one lease period (15 s by default).
      - alert: OutboxLanesUnclaimed
        expr: |
          max by (cluster, namespace, job, database) (outbox_unclaimed_lanes) > 0
          and max by (cluster, namespace, job, database) (outbox_live_relays) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} lanes of {{ $labels.database }} are unclaimed, so their events are not being published"
          runbook_url: http://localhost:3000/runbooks.html#outboxlanesunclaimed

      # During an outage a relay retries at least every 30 s, which causes ten errors in five minutes. The thresholds
      # tolerate occasional timeouts and a broker restart of a minute or two.
      - alert: OutboxBrokerUnavailable
        expr: sum by (cluster, namespace, job, database) (increase(outbox_publish_unavailable_total[5m])) > 5
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The broker is unavailable for {{ $labels.database }}
          runbook_url: http://localhost:3000/runbooks.html#outboxbrokerunavailable

      # Events are normally published within a second. Parked events are excluded and have their own alerts.
      - alert: OutboxEventsNotPublished
        expr: max by (cluster, namespace, job, database) (outbox_oldest_ready_age_seconds) > 300
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: An event of {{ $labels.database }} has been unpublished for {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks.html#outboxeventsnotpublished

      # Quarantined events need an operator. The one-minute delay ignores events that are repaired immediately.
      - alert: OutboxEventsQuarantined
        expr: max by (cluster, namespace, job, database) (outbox_parked_aggregates{state="quarantined"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} aggregates of {{ $labels.database }} have a quarantined event"
          runbook_url: http://localhost:3000/runbooks.html#outboxeventsquarantined

      # By default, rejected events are quarantined within 254 s. Retries that last 15 minutes indicate that the broker
      # is unavailable for specific events, which the relay retries indefinitely.
      - alert: OutboxEventsRetried
        expr: max by (cluster, namespace, job, database) (outbox_parked_aggregates{state="retrying"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Publishing keeps failing for {{ $value }} aggregates of {{ $labels.database }}
          runbook_url: http://localhost:3000/runbooks.html#outboxeventsretried

      # Ignores small backlogs and spikes that are already draining, such as after an import. The age condition excludes
      # parked events, which have their own alerts.
      - alert: OutboxBacklogGrows
        expr: |
          max by (cluster, namespace, job, database) (outbox_pending_events) > 1000
          and max by (cluster, namespace, job, database) (deriv(outbox_pending_events[15m])) > 0
          and max by (cluster, namespace, job, database) (outbox_oldest_ready_age_seconds) > 60
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The backlog of {{ $labels.database }} is at {{ $value | humanize }} events and growing
          runbook_url: http://localhost:3000/runbooks.html#outboxbackloggrows

      # The gauge counts timers that have failed or are a minute late. Five minutes allows for redeploying the only relay.
      - alert: OutboxTimersOverdue
        expr: max by (cluster, namespace, job, database) (outbox_overdue_timers) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} timers of {{ $labels.database }} are overdue"
          runbook_url: http://localhost:3000/runbooks.html#outboxtimersoverdue

      # Cleanup runs every minute, so only persistent failures let the log grow.
      - alert: OutboxCleanupFails
        expr: sum by (cluster, namespace, job, database) (increase(outbox_cleanup_failures_total[30m])) > 3
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Cleanup keeps failing for {{ $labels.database }}
          runbook_url: http://localhost:3000/runbooks.html#outboxcleanupfails

  - name: outbox-consumers
    rules:
      # A heartbeat expires after 30 seconds. The sampler's process must outlive the stopped consumer.
      - alert: OutboxConsumerStopped
        expr: max by (cluster, namespace, job, database, consumer) (outbox_consumer_stopped_seconds) > 30
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has been stopped for {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerstopped

      - alert: OutboxConsumerNotReady
        expr: |
          max by (cluster, namespace, job, database, consumer) (outbox_consumer_instances - outbox_consumer_ready_instances) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has {{ $value }} instances that cannot process events
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumernotready

      # Fifteen minutes allows for catching up after a deployment.
      - alert: OutboxConsumerBehind
        expr: |
          (max by (cluster, namespace, job, database, consumer) (outbox_consumer_lag_events) > 1000
            or max by (cluster, namespace, job, database, consumer) (outbox_consumer_stalled) == 1)
          unless max by (cluster, namespace, job, database, consumer) (outbox_consumer_paused) == 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} is falling behind
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerbehind

      # The gauge returns to 0 after an hour, whether or not the events were recovered.
      - alert: OutboxConsumerLostMessages
        expr: max by (cluster, namespace, job, database, consumer) (outbox_consumer_lost_messages) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has missed messages that its broker dropped
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerlostmessages

      # Fires until a later verification is complete. Requires `verify_every`, or a scheduled `outbox verify`.
      - alert: OutboxVerifyLost
        expr: max by (cluster, namespace, job, database, consumer) (outbox_verify_result) == 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has lost events
          runbook_url: http://localhost:3000/runbooks.html#outboxverifylost

      # A backlog or a parked event makes single results unknown.
      - alert: OutboxVerifyUnknown
        expr: max by (cluster, namespace, job, database, consumer) (outbox_verify_result) == 1
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: Verifying {{ $labels.consumer }} in {{ $labels.database }} has given an unknown result for a day
          runbook_url: http://localhost:3000/runbooks.html#outboxverifyunknown

      # The extra hour allows for a daily schedule. Does not fire for a consumer that has no verification result.
      - alert: OutboxVerifyStale
        expr: min by (cluster, namespace, job, database, consumer) (outbox_verify_age_seconds) > 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has not been verified for a day
          runbook_url: http://localhost:3000/runbooks.html#outboxverifystale

      # A pause lasts until an operator ends it, so it can be forgotten.
      - alert: OutboxConsumerPaused
        expr: max by (cluster, namespace, job, database, consumer) (outbox_consumer_paused) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has been paused for over an hour
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerpaused

      # These events are never quarantined, so no other alert reports them.
      - alert: OutboxConsumerDependencyUnavailable
        expr: |
          max by (cluster, namespace, job, database, consumer) (outbox_consumer_oldest_parked_seconds{reason="unavailable"}) > 900
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has waited for a dependency for {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerdependencyunavailable

      # By default, a failing event is quarantined only after about twelve hours. Two minutes allow for seven attempts.
      # A halted projection has its own alert.
      - alert: OutboxConsumerFailing
        expr: |
          max by (cluster, namespace, job, database, consumer) (outbox_consumer_oldest_parked_seconds{reason="failing"}) > 120
          unless max by (cluster, namespace, job, database, consumer) (outbox_projection_halted_seconds) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has been retrying an event for {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerfailing

      # The occurrences of a frequent job are superseded before they are old enough for another alert.
      - alert: OutboxJobSuperseded
        expr: |
          sum by (cluster, namespace, job, database, consumer) (increase(outbox_consumer_superseded_events_total[20m])) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} keeps passing occurrences of a job without applying them
          runbook_url: http://localhost:3000/runbooks.html#outboxjobsuperseded

      # Quarantined events need an operator.
      - alert: OutboxConsumerQuarantined
        expr: |
          max by (cluster, namespace, job, database, consumer) (outbox_consumer_parked_events{reason="quarantined"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has {{ $value }} quarantined events
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerquarantined

      - alert: OutboxConsumerConflict
        expr: |
          max by (cluster, namespace, job, database, consumer) (outbox_consumer_parked_events{reason="sequence_conflict"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} received {{ $value }} events with conflicting sequence numbers
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerconflict

      # Most brokers redeliver unacknowledged events within a minute. After ten minutes, the event is probably lost.
      - alert: OutboxConsumerGap
        expr: |
          max by (cluster, namespace, job, database, consumer) (outbox_consumer_oldest_parked_seconds{reason="gap"}) > 600
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has had a sequence gap for {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumergap

      # Failed writes are retried twice a minute. Ignores errors that end within ten minutes, such as during a
      # migration.
      - alert: OutboxConsumerWriteErrors
        expr: |
          sum by (cluster, namespace, job, database, consumer) (increase(outbox_consumer_write_errors_total[10m])) > 10
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} cannot apply or park an event because database writes fail
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerwriteerrors

      # Old consumers may receive newer event versions during a rolling deployment. Allow 30 minutes for it to finish.
      - alert: OutboxConsumerTooOld
        expr: |
          max by (cluster, namespace, job, database, consumer) (outbox_consumer_oldest_parked_seconds{reason="newer_version"}) > 1800
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} is receiving event versions newer than it supports
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumertooold

      # The instances stay ready, so no probe reports this. Five minutes allows for a deployment that sets a start or
      # runs a rebuild.
      - alert: OutboxConsumerNeedsAttention
        expr: max by (cluster, namespace, job, database, consumer) (outbox_consumer_needs_attention) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} needs a start, its tables, expired events or a rebuild
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerneedsattention

      # The instances stay ready, so no probe reports this. Five minutes allows for retries, and for a rolling
      # deployment that adds an event type.
      - alert: OutboxProjectionHalted
        expr: max by (cluster, namespace, job, database, consumer, event_id) (outbox_projection_halted_seconds) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Projection {{ $labels.consumer }} in {{ $labels.database }} is halted at event {{ $labels.event_id }}
          description: "To see the error, run: outbox parked show {{ $labels.event_id }} --consumer {{ $labels.consumer }} --reveal"
          runbook_url: http://localhost:3000/runbooks.html#outboxprojectionhalted

      # The lag is normally a few seconds, even without events. This threshold is the one that `outbox doctor` uses.
      - alert: OutboxProjectionLags
        expr: |
          max by (cluster, namespace, job, database, consumer) (outbox_projection_lag_seconds) > 300
          unless max by (cluster, namespace, job, database, consumer) (outbox_consumer_paused) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Projection or index {{ $labels.consumer }} in {{ $labels.database }} may lack the events of the last {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks.html#outboxprojectionlags

      # A short outage of the engine ends before this fires.
      - alert: OutboxIndexDocumentsFailing
        expr: |
          max by (cluster, namespace, job, database, consumer) (outbox_index_failing_documents) > 0
          unless max by (cluster, namespace, job, database, consumer) (outbox_consumer_paused) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Index {{ $labels.consumer }} in {{ $labels.database }} is failing to send {{ $value }} documents
          description: "To see the errors, run: outbox consumers documents {{ $labels.consumer }} --reveal"
          runbook_url: http://localhost:3000/runbooks.html#outboxindexdocumentsfailing

      # Uses the median, because retried events are expected to be late. Fifteen minutes allows for
      # catching up after a deployment.
      - alert: OutboxConsumerLags
        expr: |
          histogram_quantile(0.5, sum by (cluster, namespace, job, database, consumer, le) (rate(outbox_consumer_lag_seconds_bucket[10m]))) > 60
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} has a median lag of {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks.html#outboxconsumerlags

      # A stuck instance leaves a workflow partly done. Five minutes allows for a late reply or a rolling deployment.
      - alert: OutboxSagaStuck
        expr: max by (cluster, namespace, job, database, saga) (outbox_stuck_sagas) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Saga {{ $labels.saga }} in {{ $labels.database }} has {{ $value }} stuck instances
          runbook_url: http://localhost:3000/runbooks.html#outboxsagastuck

      # Deadlines are checked every second and are overdue after a minute. Five more minutes allows for a deployment.
      - alert: OutboxSagaOverdue
        expr: max by (cluster, namespace, job, database, saga) (outbox_overdue_sagas) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Saga {{ $labels.saga }} in {{ $labels.database }} has {{ $value }} instances whose deadlines are not being processed
          runbook_url: http://localhost:3000/runbooks.html#outboxsagaoverdue

  - name: outbox-replication
    rules:
      # The slot rules cover Debezium's slot. This threshold is the one that `outbox doctor` uses, and 15 minutes allows
      # for a bulk import. Lower it to the WAL that the server writes in a few minutes.
      - alert: OutboxSlotLags
        expr: max by (cluster, namespace, job, database, slot) (outbox_slot_lag_bytes) > 2 ^ 30
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Slot {{ $labels.slot }} of {{ $labels.database }} is {{ $value | humanize1024 }}B behind
          runbook_url: http://localhost:3000/runbooks.html#outboxslotlags

      # Leaves a quarter of max_slot_wal_keep_size to react. The ratio is 0 if that limit is not set.
      - alert: OutboxSlotRetentionFills
        expr: max by (cluster, namespace, job, database, slot) (outbox_slot_retention_usage_ratio) > 0.75
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Slot {{ $labels.slot }} of {{ $labels.database }} is at {{ $value | humanizePercentage }} of its WAL limit
          runbook_url: http://localhost:3000/runbooks.html#outboxslotretentionfills

      # Five minutes allows for restarting a connector. A longer Debezium snapshot also fires this alert.
      - alert: OutboxSlotInactive
        expr: max by (cluster, namespace, job, database, slot) (outbox_slot_inactive) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Slot {{ $labels.slot }} of {{ $labels.database }} has no reader
          runbook_url: http://localhost:3000/runbooks.html#outboxslotinactive

      - alert: OutboxSlotLost
        expr: max by (cluster, namespace, job, database, slot) (outbox_slot_lost) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Slot {{ $labels.slot }} of {{ $labels.database }} is lost or missing
          runbook_url: http://localhost:3000/runbooks.html#outboxslotlost

  - name: outbox-database
    rules:
      # Growth is absolute, because steady growth eventually falls below any ratio. Requiring it in two periods ignores a
      # single import, and 12 days fit Prometheus's default retention. Sequences and positions always grow.
      - alert: OutboxTableGrows
        expr: |
          max by (cluster, namespace, job, database, table) (outbox_table_bytes) > 10e9
          and max by (cluster, namespace, job, database, table) (outbox_table_bytes)
            - max by (cluster, namespace, job, database, table) (outbox_table_bytes offset 6d) > 1e9
          and max by (cluster, namespace, job, database, table) (outbox_table_bytes offset 6d)
            - max by (cluster, namespace, job, database, table) (outbox_table_bytes offset 12d) > 1e9
          unless max by (cluster, namespace, job, database, table) (
            outbox_table_bytes{table=~"outbox_sequences|outbox_consumer_positions"}
          ) <= 100e9
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.table }} of {{ $labels.database }} keeps growing, and uses {{ $value | humanize }}B"
          runbook_url: http://localhost:3000/runbooks.html#outboxtablegrows
