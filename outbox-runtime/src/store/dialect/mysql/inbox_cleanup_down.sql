DROP TABLE IF EXISTS consumer_duties;
ALTER TABLE processed_events DROP INDEX processed_events_age;
