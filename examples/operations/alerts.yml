# Outbox alerting rules for Prometheus 2.42 or later.
#
# The rules assume that at least one process runs a `Sampler` for each database. All samplers of a database report the
# same gauges, so the rules keep only the labels that identify a database. Others, such as `node` and
# `pod_template_hash`, change when a pod is replaced. To route alerts by another stable label, add it to each `by`.
#
# Each runbook_url points to `mdbook serve book`; replace the host with your own. After changing a rule, run:
#   promtool test rules alerts.test.yml alerts.week.test.yml
groups:
  # The sampler exports the findings of `outbox doctor`, each with a severity and the time for which it must last.
  # Prometheus cannot take `for` from a label, so each combination has a rule. Route and group by the label `finding`.
  - name: outbox-findings
    rules:
      - alert: OutboxCritical
        expr: max by (cluster, namespace, job, database, finding, name) (outbox_finding{severity="critical",delay="15s"}) > 0
        for: 15s
        labels: { severity: critical, delay: 15s }
        annotations: &finding
          summary: "{{ $labels.finding }}{{ with $labels.name }} for {{ . }}{{ end }} in {{ $labels.database }}"
          description: Run `outbox doctor` on this database to see the details and a remedy.
          runbook_url: "http://localhost:3000/runbooks.html#{{ $labels.finding | toLower }}"

      - alert: OutboxCritical
        expr: max by (cluster, namespace, job, database, finding, name) (outbox_finding{severity="critical",delay="1m"}) > 0
        for: 1m
        labels: { severity: critical, delay: 1m }
        annotations: *finding

      - alert: OutboxCritical
        expr: max by (cluster, namespace, job, database, finding, name) (outbox_finding{severity="critical",delay="5m"}) > 0
        for: 5m
        labels: { severity: critical, delay: 5m }
        annotations: *finding

      - alert: OutboxWarning
        expr: max by (cluster, namespace, job, database, finding, name) (outbox_finding{severity="warning",delay="1m"}) > 0
        for: 1m
        labels: { severity: warning, delay: 1m }
        annotations: *finding

      - alert: OutboxWarning
        expr: max by (cluster, namespace, job, database, finding, name) (outbox_finding{severity="warning",delay="5m"}) > 0
        for: 5m
        labels: { severity: warning, delay: 5m }
        annotations: *finding

      - alert: OutboxWarning
        expr: max by (cluster, namespace, job, database, finding, name) (outbox_finding{severity="warning",delay="15m"}) > 0
        for: 15m
        labels: { severity: warning, delay: 15m }
        annotations: *finding

      - alert: OutboxWarning
        expr: max by (cluster, namespace, job, database, finding, name) (outbox_finding{severity="warning",delay="1h"}) > 0
        for: 1h
        labels: { severity: warning, delay: 1h }
        annotations: *finding

      - alert: OutboxWarning
        expr: max by (cluster, namespace, job, database, finding, name) (outbox_finding{severity="warning",delay="1d"}) > 0
        for: 1d
        labels: { severity: warning, delay: 1d }
        annotations: *finding

  # Findings need a working sampler.
  - name: outbox-sampling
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

  # These conditions show only in the history of a metric. Every relay and consumer must export its own counters.
  - name: outbox-trends
    rules:
      # During an outage a relay retries at least every 30 s, which causes ten errors in five minutes. The thresholds
      # tolerate occasional timeouts and a broker restart of a minute or two.
      - alert: OutboxBrokerUnavailable
        expr: sum by (cluster, namespace, job, database) (increase(outbox_publish_unavailable_total[5m])) > 5
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The broker is unavailable for {{ $labels.database }}
          runbook_url: http://localhost:3000/runbooks.html#outboxbrokerunavailable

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

      # Cleanup runs every minute, so only persistent failures let the log grow.
      - alert: OutboxCleanupFails
        expr: sum by (cluster, namespace, job, database) (increase(outbox_cleanup_failures_total[30m])) > 3
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Cleanup keeps failing for {{ $labels.database }}
          runbook_url: http://localhost:3000/runbooks.html#outboxcleanupfails

      # The occurrences of a frequent job are superseded before they are old enough for another alert.
      - alert: OutboxJobSuperseded
        expr: |
          sum by (cluster, namespace, job, database, consumer) (increase(outbox_consumer_superseded_events_total[20m])) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: Consumer {{ $labels.consumer }} in {{ $labels.database }} keeps passing occurrences of a job without applying them
          runbook_url: http://localhost:3000/runbooks.html#outboxjobsuperseded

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
