# Alerts of an outbox, for Prometheus 2.42 or later. Above each stands why it has these numbers.
#
# They take it that the programs of one `job` share a database, and that at least one of them has a `Sampler`. Where several have, all
# show the same gauges: `instance` and `pod` are taken away.
#
# runbook_url names the book as `mdbook serve book` shows it: put your own address in its place. After a change of numbers, run
#   promtool test rules alerts.test.yml alerts.week.test.yml
groups:
  - name: outbox
    rules:
      # A scrape that fails leaves no number, and without numbers no other alert can fire. Ten minutes are longer than a deployment. An
      # outbox that was shut down for good is forgotten after an hour. A database with a consumer's tables only has no pending events, but
      # sizes, unless it is SQLite.
      - alert: OutboxMetricsMissing
        expr: |
          (absent(outbox_pending_events) and absent(outbox_table_bytes))
          or (
            max without (instance, pod) (outbox_pending_events offset 1h)
            unless max without (instance, pod) (outbox_pending_events)
          )
          or (
            count without (instance, pod, table) (outbox_table_bytes offset 1h)
            unless count without (instance, pod, table) (outbox_table_bytes)
          )
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: Nobody can tell whether events are published{{ with $labels.job }} by {{ . }}{{ end }}
          runbook_url: http://localhost:3000/runbooks.html#outboxmetricsmissing

      # A relay that is replaced is back within seconds, one that was killed is missed after 15 s. Five minutes leave time to deploy
      # the only one.
      - alert: OutboxNoRelay
        expr: max without (instance, pod) (outbox_live_relays) == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No relay of {{ $labels.job }} is alive, nothing is published
          runbook_url: http://localhost:3000/runbooks.html#outboxnorelay

      # Lanes change hands within a lease, 15 s unless set otherwise.
      - alert: OutboxLanesUnclaimed
        expr: |
          max without (instance, pod) (outbox_unclaimed_lanes) > 0
          and max without (instance, pod) (outbox_live_relays) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} lanes of {{ $labels.job }} have no relay, their events are not published"
          runbook_url: http://localhost:3000/runbooks.html#outboxlanesunclaimed

      # A broker that restarts is away for a minute or two. While it is, a relay asks it at least every 30 s, which makes ten answers in
      # five minutes; a busy one has a time-out now and then.
      - alert: OutboxBrokerUnavailable
        expr: sum without (instance, pod) (increase(outbox_publish_unavailable_total[5m])) > 5
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The broker does not take events of {{ $labels.job }}
          runbook_url: http://localhost:3000/runbooks.html#outboxbrokerunavailable

      # Published within a second as a rule. What the broker rejects, and what waits behind that, has alerts of its own and does not count.
      - alert: OutboxEventsNotPublished
        expr: max without (instance, pod) (outbox_oldest_ready_age_seconds) > 300
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: An event of {{ $labels.job }} has been waiting for {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks.html#outboxeventsnotpublished

      # Waiting does not mend it. The minute is for what somebody repairs at once.
      - alert: OutboxEventsQuarantined
        expr: max without (instance, pod, state) (outbox_held_aggregates{state="quarantined"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The broker refuses an event of {{ $value }} aggregates of {{ $labels.job }}, their later events wait
          runbook_url: http://localhost:3000/runbooks.html#outboxeventsquarantined

      # Rejected events end in quarantine after 254 s at most. What is tried for a quarter of an hour is tried for ever: the broker is away for
      # some events and takes others.
      - alert: OutboxEventsRetried
        expr: max without (instance, pod, state) (outbox_held_aggregates{state="retrying"}) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Events of {{ $value }} aggregates of {{ $labels.job }} are tried in vain while others are published
          runbook_url: http://localhost:3000/runbooks.html#outboxeventsretried

      # Fewer than 1,000 are gone in a moment. An import makes a large backlog that shrinks at once; this one has grown for half an hour.
      # Scheduled events are pending too, and not late.
      - alert: OutboxBacklogGrows
        expr: |
          max without (instance, pod) (outbox_pending_events) > 1000
          and max without (instance, pod) (deriv(outbox_pending_events[15m])) > 0
          and max without (instance, pod) (outbox_oldest_ready_age_seconds) > 60
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanize }} events of {{ $labels.job }} wait, and more come than are published"
          runbook_url: http://localhost:3000/runbooks.html#outboxbackloggrows

      # A pass is made once a minute. One that fails is made again, so only failures that go on for an hour matter: the log grows.
      - alert: OutboxCleanupFails
        expr: sum without (instance, pod) (increase(outbox_cleanup_failures_total[30m])) > 3
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Old events of {{ $labels.job }} are not deleted
          runbook_url: http://localhost:3000/runbooks.html#outboxcleanupfails

  - name: outbox-consumers
    rules:
      # As in the outbox: only a person mends it.
      - alert: OutboxConsumerQuarantined
        expr: max without (instance, pod, reason) (outbox_consumer_parked_events{reason="quarantined"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The consumer {{ $labels.consumer }} could not apply {{ $value }} events, later ones of their aggregates wait
          runbook_url: http://localhost:3000/runbooks-consumers.html#outboxconsumerquarantined

      - alert: OutboxConsumerConflict
        expr: max without (instance, pod, reason) (outbox_consumer_parked_events{reason="sequence_conflict"}) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The consumer {{ $labels.consumer }} got {{ $value }} events with numbers that were taken
          runbook_url: http://localhost:3000/runbooks-consumers.html#outboxconsumerconflict

      # Brokers deliver again what was not acknowledged, most of them within a minute. After ten, the missing event was lost.
      - alert: OutboxConsumerGap
        expr: max without (instance, pod, reason) (outbox_consumer_oldest_parked_seconds{reason="gap"}) > 600
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The consumer {{ $labels.consumer }} has been missing an event for {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks-consumers.html#outboxconsumergap

      # It is tried twice a minute. What a migration puts right within ten minutes is not told.
      - alert: OutboxConsumerRefused
        expr: sum without (instance, pod) (increase(outbox_consumer_write_errors_total[10m])) > 10
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The database of the consumer {{ $labels.consumer }} refuses an event, which is neither applied nor parked
          runbook_url: http://localhost:3000/runbooks-consumers.html#outboxconsumerrefused

      # While programs are replaced one by one, the old ones meet events of the new. That is over within half an hour.
      - alert: OutboxConsumerTooOld
        expr: max without (instance, pod, reason) (outbox_consumer_oldest_parked_seconds{reason="newer_version"}) > 1800
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: The consumer {{ $labels.consumer }} is older than the events that it gets
          runbook_url: http://localhost:3000/runbooks-consumers.html#outboxconsumertooold

      # Events that wait behind none are kept out by a rebuild. Most take minutes. One that fails excuses nobody: it is tried for 254 s at
      # most, which the ten minutes leave time for, and a rebuild that has parked it and died would never be told.
      - alert: OutboxConsumerKeptOut
        expr: |
          max without (instance, pod, reason) (outbox_consumer_oldest_parked_seconds{reason="behind_parked"}) > 3600
          unless max without (instance, pod, reason) (outbox_consumer_parked_events{reason!~"behind_parked|failing"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The consumer {{ $labels.consumer }} has been waiting for a rebuild for {{ $value | humanizeDuration }}
          runbook_url: http://localhost:3000/runbooks-consumers.html#outboxconsumerkeptout

      # The median: some events are late for good reasons, having been tried again or scheduled. If half of them are, the consumer is
      # behind. A quarter of an hour leaves time to catch up after a deployment.
      - alert: OutboxConsumerLags
        expr: histogram_quantile(0.5, sum without (instance, pod) (rate(outbox_consumer_lag_seconds_bucket[10m]))) > 60
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The consumer {{ $labels.consumer }} applies events {{ $value | humanizeDuration }} after they happened
          runbook_url: http://localhost:3000/runbooks-consumers.html#outboxconsumerlags

  - name: outbox-database
    rules:
      # When the queue is full (8 GB unless set otherwise), commits that notify fail. In a healthy server it is all but empty.
      - alert: OutboxNotifyQueueFills
        expr: max without (instance, pod) (outbox_notify_queue_usage_ratio) > 0.5
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: PostgreSQL's queue of notifications is {{ $value | humanizePercentage }} full, after that commits fail
          runbook_url: http://localhost:3000/runbooks.html#outboxnotifyqueuefills

      # These tables are small, and written all the time. At 500 events a second they have up to 100,000 dead rows between two visits of
      # autovacuum. Others may have more and be well.
      - alert: OutboxDeadRows
        expr: max without (instance, pod) (outbox_dead_rows{table=~"outbox_pending|outbox_holds|outbox_lanes"}) > 1e6
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.table }} of {{ $labels.job }} has {{ $value | humanize }} dead rows, reading it gets slow"
          runbook_url: http://localhost:3000/runbooks.html#outboxdeadrows

      # Twice as large as a week ago, and past 10 GB: below that it may be young.
      - alert: OutboxTableGrows
        expr: |
          max without (instance, pod) (outbox_table_bytes) > 10e9
          and max without (instance, pod) (outbox_table_bytes) > 2 * max without (instance, pod) (outbox_table_bytes offset 1w)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.table }} of {{ $labels.job }} has doubled within a week, to {{ $value | humanize1024 }}B"
          runbook_url: http://localhost:3000/runbooks.html#outboxtablegrows
