DROP TABLE IF EXISTS consumer_cleanup_leases;
ALTER TABLE processed_events DROP INDEX processed_events_age;
