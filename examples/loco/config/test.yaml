logger:
  enable: false
  level: info
  format: compact

database:
  # `request_with_create_db` replaces the file with a temporary one.
  uri: sqlite://test.db?mode=rwc
  auto_migrate: true
  enable_logging: false
  min_connections: 1
  max_connections: 10
  connect_timeout: 5000
  idle_timeout: 600000

settings:
  # The tests start a `TestService` instead.
  run_outbox: false

server:
  port: 5150
  host: http://localhost

workers:
  mode: ForegroundBlocking
