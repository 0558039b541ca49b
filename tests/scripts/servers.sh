# shellcheck shell=bash
# Starts temporary servers and stops them when the stage ends. Sourced by tests/run.

declare -A server_pids=()

# Usage: create_scratch_directory [PARENT]
# Creates the stage's data directory. Defaults to memory if there is enough, because disk syncs would dominate the time.
create_scratch_directory() {
  local parent=${TMPDIR:-/tmp} shm_gib memory_gib
  shm_gib=$(df --output=avail -BG /dev/shm 2>/dev/null | tail -n 1 | tr -dc 0-9) || true
  memory_gib=$(awk '/^MemAvailable/ { print int($2 / 1048576) }' /proc/meminfo)
  ((shm_gib < 16 || memory_gib < 16)) || parent=/dev/shm
  SCRATCH=$(mktemp -d -p "${1:-$parent}" outbox.XXXXXX)
  chmod 755 "$SCRATCH"
  export OUTBOX_TEST_PORTS=$SCRATCH/ports
  mkdir "$OUTBOX_TEST_PORTS"
  trap stop_servers EXIT
}

# Prints the IDs of the stage's servers and their child processes, which all work in the scratch directory.
server_processes() { { find /proc/[0-9]*/cwd -maxdepth 0 -lname "$SCRATCH/*" 2>/dev/null || true; } | cut -d / -f 3; }

# The servers accept connections without a password, so no other host may reach them.
check_loopback() {
  require_packages iproute2:ss
  if ss -Hlntp 'not ( src 127.0.0.0/8 or src [::1] )' | grep -E "pid=($(server_processes | paste -sd '|')),"; then
    die "these servers listen on an external interface"
  fi
}

stop_servers() {
  local software
  # Some stages work in the scratch directory too.
  cd /
  for software in "${!server_pids[@]}"; do
    # SIGKILL would leave PostgreSQL's child processes and shared memory behind.
    if [[ $software == postgres ]]; then
      kill -QUIT "${server_pids[$software]}" || true
    else
      kill -KILL "${server_pids[$software]}" || true
    fi
    wait "${server_pids[$software]}" || true
  done 2>/dev/null
  # A test that is killed cannot stop its own servers.
  server_processes | xargs --no-run-if-empty kill -KILL 2>/dev/null || true
  rm -rf "$SCRATCH"
}

postgres_sql() { psql -qAtX "$OUTBOX_TEST_POSTGRES/postgres" "$@"; }

mysql_sql() {
  [[ $OUTBOX_TEST_MARIADB =~ ^mysql://([^:@]+):?(.*)@([^:/]+):?([0-9]*)$ ]] ||
    die "OUTBOX_TEST_MARIADB must have the form mysql://user[:password]@host[:port]"
  local url=("${BASH_REMATCH[@]}")
  MYSQL_PWD=${url[2]} "$("$LOCATE" mariadb-or-mysql)" --no-defaults --protocol=tcp \
    -u "${url[1]}" -h "${url[3]}" -P "${url[4]:-3306}" -BN "$@"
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
probe_kafka() {
  [[ -z ${server_pids[kafka]:-} ]] || grep -q 'Kafka Server started' "$SCRATCH/kafka.log" || return
  echo "$OUTBOX_TEST_KAFKA"
}

# Usage: launch SOFTWARE VARIABLE ADDRESS_PREFIX [PACKAGE:PROBE]
# Starts a server and exports its address as VARIABLE, unless VARIABLE already names a server.
launch() {
  local software=$1 variable=$2 port
  [[ -z ${!variable:-} ]] || return 0
  require_packages "${@:4}"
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
  check_loopback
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
  require_packages postgresql-client:psql mariadb-client:mariadb-or-mysql
  launch postgres OUTBOX_TEST_POSTGRES postgres://postgres@ postgresql:initdb
  launch mysql OUTBOX_TEST_MARIADB mysql://root@ mariadb-server:mariadbd-or-mysqld
  await_server postgres
  await_server mysql
  # An external server still has the databases of the previous run.
  drop_unused_postgres_databases
  mysql_sql -e 'SHOW DATABASES' | drop_statements | mysql_sql
}

# Starts three Galera nodes, and exports their URLs as OUTBOX_TEST_GALERA.
require_galera() {
  require_packages mariadb-client:mariadb mariadb-server:mariadbd galera-4:libgalera rsync:rsync iproute2:ss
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

# Starts RabbitMQ, and installs the brokers that start quickly enough for each test to have its own.
require_brokers() {
  require_packages nats-server:nats-server redis-server:redis-server
  launch rabbitmq OUTBOX_TEST_RABBITMQ '' rabbitmq-server:rabbitmq-server
  await_server rabbitmq
}

require_kafka() {
  require_kafka_jars
  launch kafka OUTBOX_TEST_KAFKA ''
  await_server kafka
}

# The other areas use neither a broker nor its Python packages.
needs_brokers() { [[ ${area:-brokers} == brokers ]]; }

# Some tests start servers of their own, so these are needed even if every shared server is external.
require_service_programs() {
  require_packages postgresql:initdb postgresql-client:psql pgbouncer:pgbouncer \
    mariadb-server:mariadbd-or-mysqld mariadb-client:mariadb-or-mysql \
    faketime:libfaketime prometheus:promtool iproute2:ss util-linux:setpriv
  needs_brokers || return 0
  require_packages nats-server:nats-server redis-server:redis-server rabbitmq-server:rabbitmq-server python3-pip:pip3
}

# Starts the shared servers and installs the programs that tests start themselves.
require_services() {
  require_service_programs
  require_databases
  if [[ ${area:-end_to_end} == end_to_end ]]; then require_aiosmtpd; fi
  if needs_brokers; then
    require_python_packages
    require_brokers
  fi
  # Each test creates a database. Avoid vacuuming hundreds of them every minute, and creating a file for each table.
  [[ -z ${server_pids[postgres]:-} ]] ||
    postgres_sql -c "ALTER SYSTEM SET autovacuum_naptime = '1h'" -c 'SELECT pg_reload_conf()' >/dev/null
  [[ -z ${server_pids[mysql]:-} ]] || mysql_sql -e 'SET GLOBAL innodb_file_per_table = OFF'
  (($(postgres_sql -c 'SHOW max_connections') >= 300)) || die "OUTBOX_TEST_POSTGRES requires max_connections >= 300"
}
