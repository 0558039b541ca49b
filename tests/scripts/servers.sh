# shellcheck shell=bash
# Starts temporary servers and stops them when the stage ends. Sourced by tests/run.

declare -A server_pids=()

# Creates the stage's data directory. Uses memory if there is enough, because disk syncs would dominate the test time.
create_scratch_directory() {
  local parent=${TMPDIR:-/tmp} shm_gib memory_gib
  shm_gib=$(df --output=avail -BG /dev/shm 2>/dev/null | tail -n 1 | tr -dc 0-9) || true
  memory_gib=$(awk '/^MemAvailable/ { print int($2 / 1048576) }' /proc/meminfo)
  ((shm_gib < 16 || memory_gib < 16)) || parent=/dev/shm
  SCRATCH=$(mktemp -d -p "$parent" outbox.XXXXXX)
  chmod 755 "$SCRATCH"
  trap stop_servers EXIT
}

stop_servers() {
  local software
  for software in "${!server_pids[@]}"; do
    # SIGKILL would leave PostgreSQL's child processes and shared memory behind.
    if [[ $software == postgres ]]; then
      kill -QUIT "${server_pids[$software]}" || true
    else
      kill -KILL "${server_pids[$software]}" || true
    fi
    wait "${server_pids[$software]}" || true
  done 2>/dev/null
  rm -rf "$SCRATCH"
}

postgres_sql() { psql -qAtX "$OUTBOX_TEST_POSTGRES/postgres" "$@"; }

mysql_sql() {
  [[ $OUTBOX_TEST_MARIADB =~ ^mysql://([^:@]+):?(.*)@([^:/]+):?([0-9]*)$ ]] ||
    die "OUTBOX_TEST_MARIADB must have the form mysql://user[:password]@host[:port]"
  local url=("${BASH_REMATCH[@]}")
  MYSQL_PWD=${url[2]} mariadb --no-defaults --protocol=tcp -u "${url[1]}" -h "${url[3]}" -P "${url[4]:-3306}" -BN "$@"
}

# Each prints a description of its server, or fails if the server does not accept connections.
probe_postgres() { postgres_sql -c 'SHOW server_version'; }
probe_mysql() { mysql_sql -e 'SELECT version()'; }
# A node refuses to read tables until it has joined.
probe_galera() {
  mysql_sql -e "SELECT version(), variable_value FROM information_schema.global_status, mysql.global_priv
    WHERE variable_name = 'wsrep_provider_version' LIMIT 1"
}
probe_rabbitmq() {
  (: <>"/dev/tcp/${OUTBOX_TEST_RABBITMQ%:*}/${OUTBOX_TEST_RABBITMQ##*:}") &&
    { grep -som 1 'RabbitMQ [0-9.]\+' "$SCRATCH/rabbitmq.log" || echo "$OUTBOX_TEST_RABBITMQ"; }
}

# Usage: launch SOFTWARE VARIABLE ADDRESS_PREFIX PACKAGE:PROBE
# Starts a server and exports its address as VARIABLE, unless VARIABLE already names a server.
launch() {
  local software=$1 variable=$2 port
  [[ -z ${!variable:-} ]] || return 0
  require_packages "$4"
  port=$(tests/scripts/free-port)
  tests/scripts/serve "$software" "$SCRATCH/$software" "$port" &>"$SCRATCH/$software.log" &
  server_pids[$software]=$!
  export "$variable=${3}127.0.0.1:$port"
}

# Usage: await_server SOFTWARE [PROBE]
await_server() {
  local software=$1 deadline=$((SECONDS + 120)) reply
  until reply=$("${2:-probe_$software}" 2>&1); do
    [[ ${server_pids[$software]:-} ]] || die "cannot connect to the configured $software server: $reply"
    if ((SECONDS > deadline)) || ! kill -0 "${server_pids[$software]}" 2>/dev/null; then
      cat "$SCRATCH/$software.log" >&2
      die "$software did not start: $reply"
    fi
    sleep 0.3
  done
  echo "$software: $reply"
}

# Reads test database names and prints DROP statements for those whose process has exited.
drop_statements() {
  local name
  while read -r name; do
    if [[ $name =~ ^outbox_test_([0-9]+)_[0-9]+$ && ! -d /proc/${BASH_REMATCH[1]} ]]; then
      echo "DROP DATABASE IF EXISTS $name;"
    fi
  done
}

drop_unused_postgres_databases() { postgres_sql -c 'SELECT datname FROM pg_database' | drop_statements | postgres_sql; }

# Drops the databases of finished tests until the stage ends. Each takes about 9 MB of $SCRATCH, which may be memory.
keep_postgres_small() {
  while sleep 30 && drop_unused_postgres_databases; do :; done &>/dev/null &
  server_pids[cleaner]=$!
}

require_databases() {
  require_packages postgresql-client:psql mariadb-client:mariadb
  launch postgres OUTBOX_TEST_POSTGRES postgres://postgres@ 'postgresql:/usr/lib/postgresql/*/bin/initdb'
  launch mysql OUTBOX_TEST_MARIADB mysql://root@ mariadb-server:mariadbd
  await_server postgres
  await_server mysql
  # An external server still has the databases of the previous run.
  drop_unused_postgres_databases
  mysql_sql -e 'SHOW DATABASES' | drop_statements | mysql_sql
}

# Starts three Galera nodes, and exports their URLs as OUTBOX_TEST_GALERA.
require_galera() {
  require_packages mariadb-client:mariadb mariadb-server:mariadbd galera-4:/usr/lib/galera/libgalera_smm.so \
    rsync:rsync iproute2:ss
  local node port group_port first='' urls=()
  for node in galera_{1..3}; do
    port=$(tests/scripts/free-port) group_port=$(tests/scripts/free-port)
    tests/scripts/serve galera "$SCRATCH/$node" "$port" "$group_port" "$first" &>"$SCRATCH/$node.log" &
    server_pids[$node]=$!
    first=${first:-$group_port} urls+=("mysql://root@127.0.0.1:$port")
    OUTBOX_TEST_MARIADB=${urls[-1]} await_server "$node" probe_galera
  done
  export OUTBOX_TEST_GALERA=${urls[*]}
}

# Starts the shared servers and installs the programs that tests start themselves.
require_services() {
  local rabbitmq=rabbitmq-server:/usr/lib/rabbitmq/bin/rabbitmq-server
  require_packages 'postgresql:/usr/lib/postgresql/*/bin/initdb' mariadb-server:mariadbd "$rabbitmq" \
    nats-server:nats-server redis-server:redis-server pgbouncer:pgbouncer faketime:faketime prometheus:promtool
  require_python_packages
  launch rabbitmq OUTBOX_TEST_RABBITMQ '' "$rabbitmq"
  require_databases
  await_server rabbitmq
  # Each test creates a database. Avoid vacuuming hundreds of them every minute, and creating a file for each table.
  [[ -z ${server_pids[postgres]:-} ]] ||
    postgres_sql -c "ALTER SYSTEM SET autovacuum_naptime = '1h'" -c 'SELECT pg_reload_conf()' >/dev/null
  [[ -z ${server_pids[mysql]:-} ]] || mysql_sql -e 'SET GLOBAL innodb_file_per_table = OFF'
  (($(postgres_sql -c 'SHOW max_connections') >= 300)) || die "OUTBOX_TEST_POSTGRES requires max_connections >= 300"
  echo "kafka: ${OUTBOX_TEST_KAFKA:-${OUTBOX_TEST_TANSU:-librdkafka mock cluster}}"
}
