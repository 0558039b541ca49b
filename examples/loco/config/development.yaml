# ANCHOR: outbox
logger:
  enable: true
  level: info
  format: compact
  # Replaces `level` and Loco's list of crates, which does not include `outbox_runtime`.
  override_filter: loco_rs=info,sea_orm_migration=info,tower_http=info,loco_example=info,outbox_runtime=info

database:
  uri: sqlite://development.db?mode=rwc
  auto_migrate: true
  enable_logging: false
  min_connections: 1
  # Requests and the consumers share this pool.
  max_connections: 10
  # Also limits the wait for a free connection, in milliseconds.
  connect_timeout: 5000
  idle_timeout: 600000

settings:
  run_outbox: <%= get_env(name="RUN_OUTBOX", default="true") %>
# ANCHOR_END: outbox

server:
  port: 5150
  host: http://localhost

workers:
  mode: BackgroundAsync
