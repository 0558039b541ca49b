-- NULL: counted under the aggregate_type that the log has.
ALTER TABLE outbox_pending ADD COLUMN sequence_name varchar(64);
CREATE OR REPLACE SQL SECURITY INVOKER VIEW outbox_status AS
SELECT e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, e.event_type, e.schema_version,
       e.occurred_at, e.recorded_at,
       CASE WHEN p.event_id IS NULL THEN 'published'
            WHEN h.event_id = e.event_id AND h.state <> 'releasing' THEN h.state
            WHEN p.held THEN 'waiting'
            ELSE 'pending' END AS state,
       CASE WHEN h.event_id = e.event_id THEN h.attempt_count ELSE 0 END AS attempts,
       CASE WHEN h.event_id = e.event_id THEN h.last_error END AS last_error,
       l.claimed_by AS relay
FROM outbox_events e
LEFT JOIN outbox_pending p ON p.event_id = e.event_id
LEFT JOIN outbox_holds h
  ON h.aggregate_type = COALESCE(p.sequence_name, e.aggregate_type) AND h.aggregate_id = e.aggregate_id
LEFT JOIN outbox_lanes l ON l.lane = p.lane;
