# shellcheck shell=bash
# Defines the stages. Sourced by tests/run, which calls each one in a subshell.

DEFAULT_STAGES=(build unit integration examples)
FULL_STAGES=(ui schema-pairs doctests budget minimal extended versions upgrade quickstart kafka aws clusters debezium search
  browser crash-matrix mutations drills randomized simulation fuzz features entities workspace loco asyncapi
  deploy benchmarks plain)
RELEASE_STAGES=(licences advisories api oldest newest packages)

# nextest filters. A test of the full tier has its stage in its name; see tests/helpers/macros.
UI='package(outbox-ui-tests)'
DEFAULT_TIER="(not test(::stage_) - $UI)"
# The tests that other stages repeat on other servers.
ORDINARY="($DEFAULT_TIER | test(::stage_extended))"
BROKERS='test(/^brokers::/)'
# Entry points of the processes that tests start.
CHILD_PROGRAMS='test(/::child_process$/)'

# Every build selects the same profile, packages and features, so that Cargo compiles each dependency once.
# This enables every feature except `aws`, whose SDK takes minutes to compile.
WORKSPACE=(--workspace --exclude outbox-aws-tests --features 'outbox-tests/brokers,outbox-bench/brokers'
  --features 'axum-service/postgres,quickstart/dashboard,quickstart/mysql,quickstart/postgres' --locked)
# `outbox-runtime-minimal` has the runtime's sources, so it needs no lints or documentation of its own.
EVERYTHING=("${WORKSPACE[@]}" --exclude outbox-runtime-minimal)
# The packages that `stage_build` and `nextest` select, unless a stage overrides this. The omitted ones take long to
# compile, have stages of their own, and change no dependency's features.
PACKAGES=("${EVERYTHING[@]}" --exclude outbox-minimal-tests --exclude outbox-schema-pair-tests --exclude outbox-ui-tests)
# The selection for `aws`.
AWS=(-p outbox-aws-tests -p outbox-brokers --locked)
# For the release checks, which have a build cache of their own.
ALL_FEATURES=(--workspace --all-features --locked)

SELF_CHECKING_EXAMPLES=(axum-service bring-your-own-broker external-api readme search)

# Usage: nextest FILTER [OPTION...]
# Fails if FILTER selects no test. With -E, tests/run instead requires that some part of the stage selects one.
nextest() {
  local options=(--no-tests fail "${@:2}") status=0 no_tests=4 report
  [[ ${options[*]} == *--run-ignored* ]] || options+=(--run-ignored all)
  # The tests spend much of their time waiting for timers and servers.
  TMPDIR=$SCRATCH NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$(($(nproc) * 3))} \
    cargo nextest run "${PACKAGES[@]}" ${area:+"--test=area_$area"} "${options[@]}" \
    -E "($1) & (${filter:-all()}) - $CHILD_PROGRAMS" || status=$?
  # Each profile has a report, which may be left over from an earlier run.
  for report in target/nextest/*/junit.xml; do
    [[ ! $report -nt $REPORTS ]] || cp "$report" "$(mktemp -p "$REPORTS")"
  done
  if [[ $filter ]] && ((status == no_tests)); then return 0; fi
  touch "$SCRATCH/tests-selected"
  return "$status"
}

# Like `cargo test`, but fails if no test runs.
cargo_test() {
  cargo test "$@" | tee "$SCRATCH/output"
  grep -q '^test result: .* [1-9][0-9]* passed' "$SCRATCH/output" || die "selected no test: cargo test $*"
}

# Runs a command with a time limit and shows its output only if it fails.
run_quietly() {
  local started=$SECONDS
  timeout 300 "$@" &>"$SCRATCH/output" || { cat "$SCRATCH/output" >&2; die "command failed: $*"; }
  echo "${*##*/}: $((SECONDS - started)) s"
}

# `cargo test` runs the tests of a binary in one process, where any of them can trigger the fault of another.
check_armed_faults() {
  git ls-files -z 'tests/*.rs' | xargs -0 awk '
    FNR == 1 || /^}/ { is_plain = is_ignored = 0 }
    /^#\[(tokio::)?test|^#\[databases\([a-z, ]*sqlite/ { is_plain = 1 }
    /^#\[(ignore|stage)/ { is_ignored = 1 }
    /[^a-z_]arm\(/ && is_plain && !is_ignored { print FILENAME ":" FNR; found = 1 }
    END { exit found }' || die 'these tests arm a process-wide fault; mark them with #[ignore]'
}

stage_lint() {
  tests/scripts/check-runner
  check_areas
  check_armed_faults
  tests/scripts/check-mutations
  cargo fmt --all --check
  # The `features` stage lints the minimal build, which would check the runtime a second time.
  # `--all-targets` would check each target without tests a second time, as a benchmark.
  cargo clippy "${EVERYTHING[@]}" --exclude outbox-minimal-tests --lib --bins --tests -- -D warnings
}

stage_api() {
  RUSTDOCFLAGS=-Dwarnings cargo doc "${EVERYTHING[@]}" --lib --no-deps
  tests/scripts/public-api "$CARGO_TARGET_DIR/doc"
}

# Builds the guide, with the API documentation in target/book/api.
# Warnings, broken links and unlisted API changes are errors.
stage_docs() {
  tests/scripts/performance check
  stage_api
  require_tool mdbook@0.5.2 --no-default-features --features search
  require_crate hyperlink@0.3.2
  rm -rf target/book
  run_quietly mdbook build book
  if grep -E '^ *(WARN|ERROR)' "$SCRATCH/output"; then die "mdbook reported warnings"; fi
  # The check sees only the anchors of rustdoc's pages, because some of their own links need JavaScript or other crates.
  tests/scripts/api-anchors "$CARGO_TARGET_DIR/doc" target/book/api
  hyperlink target/book --check-anchors --sources book/src
  cp -R "$CARGO_TARGET_DIR"/doc/* target/book/api
}

# Usage: stage_build [PROGRAM...]
# Builds the tests, the programs that the default tier runs, and further programs. An area needs none of those programs.
stage_build() {
  local programs=("${SELF_CHECKING_EXAMPLES[@]}" checkout outbox quickstart "$@")
  local targets=(--tests "${programs[@]/#/--bin=}")
  [[ -z $area ]] || targets=("--test=area_$area")
  # Selecting outbox-macros would build it, and then its dependents, with other settings than the tests use.
  cargo build --profile test "${PACKAGES[@]}" --exclude outbox-macros "${targets[@]}"
}

# The tests of plain `cargo test`. No server is configured, so a test that needs one fails.
stage_unit() {
  unset OUTBOX_TEST_POSTGRES OUTBOX_TEST_MARIADB OUTBOX_TEST_RABBITMQ
  nextest "$DEFAULT_TIER" --run-ignored default
  [[ $filter ]] || cargo nextest list "${PACKAGES[@]}" --run-ignored all --message-format json |
    tests/scripts/check-filters tests/scripts/stages.sh .config/nextest.toml
}

# Lists the built libraries in $SCRATCH/libraries, for scripts that call rustc. The tests enable the same features as in
# `build`, and compile beside the minimal runtime. `outbox-minimal-tests` would add `admin` to that runtime.
build_libraries() {
  cargo build --quiet --profile test "${WORKSPACE[@]}" --exclude outbox-macros --exclude outbox-minimal-tests \
    --lib --test={local_events,schema_pairs,ui} --message-format=json-render-diagnostics >"$SCRATCH/libraries"
}

stage_ui() {
  local PACKAGES=("${EVERYTHING[@]}")
  [[ $filter ]] || build_libraries
  nextest "$UI" --test=ui
  [[ $filter ]] || TMPDIR=$SCRATCH tests/scripts/diagnostics <"$SCRATCH/libraries"
}

stage_schema_pairs() {
  local PACKAGES=("${EVERYTHING[@]}")
  nextest 'package(outbox-schema-pair-tests)' --test=schema_pairs
}

stage_budget() {
  build_libraries
  TMPDIR=$SCRATCH tests/scripts/budget <"$SCRATCH/libraries"
}

stage_minimal() {
  local PACKAGES=("${EVERYTHING[@]}")
  stage_build minimal-quickstart
  nextest 'package(outbox-minimal-tests)'
  [[ $filter ]] || OUTBOX_TEST_QUICKSTART=minimal-quickstart quickstart sqlite 1
}

stage_integration() {
  require_services
  nextest "$DEFAULT_TIER" --run-ignored only
}

stage_extended() {
  stage_build orders replay
  require_packages curl:curl
  require_services
  keep_postgres_small
  nextest 'test(::stage_extended)'
  [[ $filter ]] || tests/scripts/orders
  [[ $filter ]] || TMPDIR=$SCRATCH run_quietly "$CARGO_TARGET_DIR/debug/replay"
}

# Runs only the crash cases of `integration`, and prints the result of each.
stage_crash() {
  require_services
  nextest 'test(=crash::default_cases)' --no-capture
}

# Each part mostly uses one core.
stage_doctests() {
  build_libraries
  TMPDIR=$SCRATCH tests/scripts/tutorial <"$SCRATCH/libraries" &
  cargo_test --quiet "${EVERYTHING[@]}" --doc
  wait $!
}

# Usage: quickstart sqlite|postgres|mysql BATCH_SIZE [--uninterrupted]
quickstart() {
  local database=outbox_test_${BASHPID}_$2 url
  case $1 in
    sqlite) url='sqlite://quickstart.db?mode=rwc' ;;
    postgres) postgres_sql -c "CREATE DATABASE $database"; url=$OUTBOX_TEST_POSTGRES/$database ;;
    mysql) mysql_sql -e "CREATE DATABASE $database"; url=$OUTBOX_TEST_MARIADB/$database ;;
  esac
  TMPDIR=$SCRATCH tests/scripts/quickstart "$url" "${@:2}"
}

# The example checks its totals. Also check that it shows each kind of outcome.
run_checkout() {
  TMPDIR=$SCRATCH run_quietly "$CARGO_TARGET_DIR/debug/checkout"
  for outcome in ' completed\.' 'compensated .*charge. failed' 'compensated .*charge. timed out' 'stuck .*charge. failed'; do
    grep -q "^[0-9].*$outcome" "$SCRATCH/output" || die "checkout printed no saga that matches '$outcome'"
  done
}

stage_examples() {
  stage_build
  quickstart sqlite 1 &
  for example in "${SELF_CHECKING_EXAMPLES[@]}"; do
    run_quietly "$CARGO_TARGET_DIR/debug/$example"
  done
  run_checkout
  wait $!
}

select_recent_versions() {
  unset OUTBOX_TEST_POSTGRES OUTBOX_TEST_MARIADB OUTBOX_TEST_RABBITMQ
  require_conda_package mysql-server=8.4.2 OUTBOX_TEST_MYSQL_PREFIX
  require_conda_package postgresql=18.6 OUTBOX_TEST_POSTGRES_PREFIX
  require_conda_package rabbitmq-server=4.2.5 OUTBOX_TEST_RABBITMQ_PREFIX
}

stage_versions() {
  select_recent_versions
  stage_build
  require_services
  keep_postgres_small
  # These use none of the replaced servers.
  local unaffected="($BROKERS & test(/kafka|nats|redis/)) | (test(/sqlite$/) - $BROKERS)"
  unaffected+=' | test(/^(schema::git_baseline|telemetry::alerts|relay::simulation|simulation)::/) | package(outbox-macros)'
  local selected="($ORDINARY | test(::stage_drills)) - ($unaffected)" status=0
  # Each of these keeps the cores busy, so they run two at a time, as in `drills`.
  local busy="test(::stage_drills) | test(/^end_to_end::invariants::|^relay::mariadb::contending_writers/)"
  busy+=' | test(/^consumer::(bursts|scheduling)::slow_burst|^projection::catch_up::(aborted_catch_up|each_order)/)'
  busy+=' | test(/^projection::(pricing::projection_that_returns|unrelated::buffers)/)'
  # This test sends a value of MySQL's `max_allowed_packet`, which is four times that of MariaDB.
  busy+=' | test(/^consumer::write_errors::event_too_large/)'
  # This test changes a column's collation, after which MySQL scans the table for each lookup.
  busy+=' | test(/^admin::verify::outboxes_may_differ/)'
  nextest "($selected) & ($busy)" --run-ignored only --test-threads 2 || status=$?
  # MySQL 8.4.2 has crashed in `Security_context::checkout_access_maps` while several of these tests used roles.
  local roles='test(/^admin::roles::/)'
  nextest "($selected) & $roles" --run-ignored only --test-threads 1 || status=$?
  nextest "($selected) - ($busy) - $roles" --run-ignored only
  return "$status"
}

stage_upgrade() {
  stage_build
  require_databases
  TMPDIR=$SCRATCH tests/scripts/upgrade
}

stage_quickstart() {
  select_recent_versions
  stage_build deployment replay
  require_databases
  for database in sqlite postgres mysql; do
    quickstart "$database" 1 --uninterrupted
    quickstart "$database" 64
  done
  postgres_sql -c 'CREATE DATABASE outbox_test_replay'
  run_quietly "$CARGO_TARGET_DIR/debug/replay" "$OUTBOX_TEST_POSTGRES/outbox_test_replay"
  mysql_sql -e 'CREATE DATABASE outbox_test_replay'
  run_quietly "$CARGO_TARGET_DIR/debug/replay" "$OUTBOX_TEST_MARIADB/outbox_test_replay"
  postgres_sql -c 'CREATE DATABASE outbox_test_rolling'
  timeout 900 "$CARGO_TARGET_DIR/debug/deployment" rolling "$OUTBOX_TEST_POSTGRES/outbox_test_rolling"
  require_packages nats-server:nats-server
  timeout 1200 "$CARGO_TARGET_DIR/debug/deployment" sharded "$OUTBOX_TEST_POSTGRES" "$SCRATCH"
}

# Runs every Kafka test for one node on Apache Kafka, once with each consumer group protocol.
stage_kafka() {
  require_kafka
  require_services
  local protocol status=0
  for protocol in classic consumer; do
    echo "group.protocol=$protocol"
    OUTBOX_TEST_KAFKA_PROTOCOL=$protocol nextest "test(::stage_kafka) | ($ORDINARY & test(kafka))" \
      --profile full --test-threads 3 || status=$?
  done
  return "$status"
}

# Tests the SNS and SQS adapter and its examples. Each test starts its own emulator.
stage_aws() {
  local PACKAGES=("${AWS[@]}")
  require_moto
  nextest 'all()' --profile full --test-threads 2
  [[ $filter ]] || cargo_test --quiet "${AWS[@]}" --doc
}

# Tests Kafka, Patroni, Galera, Redis Sentinel and Redis Cluster, and then repeats the Redis tests on Valkey.
stage_clusters() {
  require_conda_package valkey-server=9.1.0 OUTBOX_TEST_VALKEY_PREFIX
  require_kafka_jars
  [[ $filter ]] || stage_patroni
  [[ $filter ]] || (create_scratch_directory; stage_fanout)
  require_services
  require_galera
  nextest 'test(::stage_clusters)' --profile full --test-threads 2
  mkdir "$SCRATCH/valkey"
  ln -s "$OUTBOX_TEST_VALKEY_PREFIX/bin/valkey-server" "$SCRATCH/valkey/redis-server"
  PATH=$SCRATCH/valkey:$PATH
  redis-server --version
  nextest "$BROKERS & test(redis) & ($ORDINARY | test(::stage_clusters))"
}

# Runs only the Patroni deployments of `clusters`.
stage_patroni() {
  require_packages postgresql:initdb patroni:patroni etcd-server:etcd haproxy:haproxy \
    python3-etcd:python3-etcd curl:curl procps:pkill
  require_kafka_jars
  stage_build deployment
  local transport
  for transport in database kafka; do
    # Patroni's PostgreSQL servers outlive the program, so each run has a scratch directory of its own.
    (
      create_scratch_directory
      timeout --foreground 900 "$CARGO_TARGET_DIR/debug/deployment" replicated "$transport" "$SCRATCH" ||
        { tail -n 20 "$SCRATCH"/*.log >&2; die "the deployment with the $transport transport failed"; }
    )
  done
}

# Runs only the deployment of `clusters` that adds Kafka to a running service.
stage_fanout() {
  require_kafka_jars
  stage_build deployment
  require_databases
  timeout 1200 "$CARGO_TARGET_DIR/debug/deployment" fanout "$OUTBOX_TEST_POSTGRES" "$SCRATCH"
}

stage_debezium() {
  require_packages postgresql:initdb
  require_debezium
  require_databases
  require_kafka
  nextest 'test(::stage_debezium)' --profile full
}

# Each test starts its own Meilisearch.
stage_search() {
  require_conda_package meilisearch=1.5.1 OUTBOX_TEST_MEILISEARCH_PREFIX
  require_databases
  nextest 'test(::stage_search)' --profile full --test-threads 2
}

# Saves screenshots in target/screenshots.
stage_browser() {
  require_packages chromium:chromium chromium-driver:chromedriver python3-selenium:python3-selenium
  OUTBOX_TEST_SELENIUM_PYTHON=$("$LOCATE" python3-selenium)
  export OUTBOX_TEST_SELENIUM_PYTHON
  stage_build live
  require_databases
  nextest 'test(::stage_browser)' --profile full
  [[ $filter ]] || TMPDIR=$SCRATCH run_quietly "$OUTBOX_TEST_SELENIUM_PYTHON" -B \
    tests/suites/integration/dashboard/browser/quickstart.py "$CARGO_TARGET_DIR/debug/quickstart" target/screenshots
  [[ $filter ]] || TMPDIR=$SCRATCH run_quietly "$OUTBOX_TEST_SELENIUM_PYTHON" -B \
    tests/suites/integration/live/browser.py "$CARGO_TARGET_DIR/debug/live" target/screenshots
}

stage_crash_matrix() {
  require_kafka
  require_services
  nextest 'test(::stage_crash_matrix)' --profile full --no-capture
}

# Enters a copy of the checkout that has the deliberate bugs. It shares the compiled dependencies with the checkout.
enter_mutated_copy() {
  # A constant path allows incremental builds. The files keep their times, so that Cargo also reuses the macros.
  local copy=$CARGO_TARGET_DIR/mutated
  rm -rf "$copy"
  git init --quiet "$copy"
  git ls-files -z --cached --others --exclude-standard |
    tar --create --format posix --ignore-failed-read --null --files-from - | tar --extract --directory "$copy"
  cd "$copy" || exit
  git apply --unidiff-zero tests/data/mutations.patch
  # Cargo names artifacts after their settings and dependencies, but not after the workspace's path. Any unusual setting
  # therefore keeps the patched library and its dependents apart from those of the checkout.
  printf '\n[profile.test.package.outbox-runtime]\ncodegen-units = 255\n' >>Cargo.toml
  # `--lib` would build the unit tests of every package. Cargo warns that two targets have this file.
  printf '\n[[test]]\nname = "simulations"\npath = "src/lib.rs"\n' >>outbox-runtime/Cargo.toml
}

# Each test enables one bug at a time, and passes if a check detects it.
stage_mutations() {
  local targets=()
  [[ $area ]] || targets=(--test={simulations,area_brokers,area_end_to_end})
  tests/scripts/check-mutations
  require_services
  enter_mutated_copy
  nextest 'test(::stage_mutations)' "${targets[@]}" --profile full --no-capture
}

stage_drills() {
  if needs_brokers; then require_kafka; fi
  require_services
  OUTBOX_TEST_FULL=1 nextest 'test(::stage_drills) | test(/^drill::/)' --profile full --test-threads 2
}

# Each repetition draws new seeds.
stage_randomized() {
  require_databases
  # With `--stress-count`, nextest can exit successfully although an earlier iteration failed.
  for _ in {1..3}; do
    OUTBOX_TEST_FULL=1 nextest \
      'test(/^end_to_end::invariants|^aggregate::(model|random_edits)|^retention::cleanup::randomized/)' --profile full
  done
  # The tests of `mutations` need the patched library.
  OUTBOX_TEST_FULL=1 nextest 'test(/^end_to_end::state_machine::/) - test(::stage_mutations)' --profile full
}

# The `unit` stage runs the first 250 of these seeds. Selecting outbox-bench reuses its release dependencies.
stage_simulation() {
  OUTBOX_SIMULATION_SEEDS=${OUTBOX_SIMULATION_SEEDS:-100000} \
    cargo_test --quiet --release --locked -p outbox-runtime -p outbox-bench --lib simulation::invariants -- --nocapture
  grep -q ' 3 passed' "$SCRATCH/output" || die "the filter must select the relay's simulation and the consumer's two"
}

# Saves failing inputs in target/fuzz-artifacts. Sanitizers require nightly Rust, and the library has no unsafe code.
stage_fuzz() {
  local build=$CARGO_TARGET_DIR/fuzz artifacts=target/fuzz-artifacts host target seeds failed=()
  host=$(rustc --print host-tuple)
  cargo fmt --manifest-path tests/suites/fuzz/Cargo.toml --check
  # cargo-fuzz has no `--locked` option.
  cargo fetch --quiet --locked --manifest-path tests/suites/fuzz/Cargo.toml --target "$host"
  require_crate cargo-fuzz@0.13.2
  cargo-fuzz build --fuzz-dir tests/suites/fuzz --sanitizer none --target "$host" --target-dir "$build"
  for target in cloudevents lock_file sql upcast; do
    seeds=tests/suites/fuzz/seeds/$target
    [[ $target != lock_file ]] || seeds=examples/versioning/schemas
    mkdir -p "$artifacts" "$SCRATCH/corpus/$target"
    # libFuzzer writes new inputs only to the first directory.
    if TMPDIR=$SCRATCH "$build/$host/release/$target" -max_total_time="${OUTBOX_FUZZ_SECONDS:-20}" -timeout=10 \
      -dict="tests/suites/fuzz/dictionaries/$target.dict" -artifact_prefix="$artifacts/$target-" \
      "$SCRATCH/corpus/$target" "$seeds" &>"$SCRATCH/output"; then
      echo "$target: $(tail -n 1 "$SCRATCH/output")"
    else
      tail -n 60 "$SCRATCH/output" >&2
      echo "to reproduce, run: $build/$host/release/$target $artifacts/FILE" >&2
      failed+=("$target")
    fi
  done
  ((${#failed[@]} == 0)) || die "fuzz targets failed: ${failed[*]}; the inputs are in $artifacts"
}

check_missing_database_errors() {
  local package=$SCRATCH/no-database features
  mkdir -p "$package/src"
  cp Cargo.lock "$package"
  printf '[workspace]\n[package]\nname = "shop"\nedition = "2024"\n[dependencies]\noutbox-runtime.path = "%s"\n' \
    "$PWD/outbox-runtime" >"$package/Cargo.toml"
  echo '#[outbox_runtime::aggregate] pub struct Order;' >"$package/src/lib.rs"
  for features in '' outbox-runtime/metrics; do
    cargo check --quiet --manifest-path "$package/Cargo.toml" --features "$features" &>"$SCRATCH/output" || true
    grep -qE '^error: .* requires? a database; enable' "$SCRATCH/output" || { cat "$SCRATCH/output" >&2; die "no error about the database"; }
  done
}

# Checks each feature and each example without the features that the rest of the workspace enables.
stage_features() {
  for features in '' relay,transport schema-lock testing transport; do
    echo "no database${features:+, $features}"
    cargo clippy --quiet -p outbox-runtime --features "$features" -- -D warnings
    RUSTDOCFLAGS=-Dwarnings cargo doc --quiet -p outbox-runtime --features "$features" --no-deps
  done
  echo aws
  cargo clippy --quiet "${AWS[@]}" --all-targets -- -D warnings
  RUSTDOCFLAGS=-Dwarnings cargo doc --quiet "${AWS[@]}" --lib --no-deps
  tests/scripts/public-api "$CARGO_TARGET_DIR/doc" outbox-brokers aws
  # Otherwise Cargo could take these pages for the complete ones, which the `docs` stage reads.
  rm -rf "$CARGO_TARGET_DIR/doc"
  check_missing_database_errors
  # Compiles generated code and runs the schema lock without a database.
  cargo clippy --quiet -p orders-contracts -- -D warnings
  cargo_test --quiet -p orders-contracts -p versioning
  # The dashboard and the CLI below check `catalogue`, and each database without the feature that it is paired with here.
  for features in sqlite postgres,cron,metrics,bigdecimal,rust_decimal mysql,opentelemetry,schema-lock postgres,testing; do
    echo "$features,relay,sagas"
    cargo clippy --quiet -p outbox-runtime --features "$features,relay,sagas" -- -D warnings
  done
  for features in sqlite sqlite,admin postgres,metrics,testing sqlite,admin,relay,testing sqlite,relay,sagas \
    sqlite,admin,sagas,testing; do
    echo "$features"
    cargo clippy --quiet -p outbox-runtime --no-default-features --features "$features" -- -D warnings
    RUSTDOCFLAGS=-Dwarnings cargo doc --quiet -p outbox-runtime --no-default-features --features "$features" --no-deps
  done
  rm -rf "$CARGO_TARGET_DIR/doc"
  cargo clippy --quiet -p outbox-minimal-tests --all-targets -- -D warnings
  for features in '' kafka kafka-tls nats rabbitmq redis redis-tls http; do
    echo "outbox-brokers:$features"
    cargo clippy --quiet -p outbox-brokers --features "$features" -- -D warnings
  done
  # Creates an HTTP client with ring as the only crypto provider. The workspace's tests enable both.
  cargo_test --quiet -p outbox-brokers --features http --doc
  for selection in outbox-dashboard:{sqlite,postgres} outbox-cli:{mysql,postgres} outbox-cli:sqlite,{dashboard,schema-lock,nats} \
    outbox-cli:sqlite,kafka,redis; do
    echo "$selection"
    cargo clippy --quiet -p "${selection%:*}" --features "${selection#*:}" -- -D warnings
  done
  # The `lint` stage runs Clippy on the examples. Running it here would lint the runtime again for each.
  for example in examples/*/; do
    [[ $example != examples/loco/ ]] || continue
    echo "$example"
    cargo check --quiet -p "$(basename "$example")"
  done
  for features in dashboard mysql postgres; do
    echo "quickstart:$features"
    cargo check --quiet -p quickstart --features "$features"
  done
}

stage_entities() {
  require_crate sea-orm-cli@2.0.4 --bin sea-orm-cli --no-default-features --features codegen,sqlx-sqlite,runtime-tokio
  stage_build
  TMPDIR=$SCRATCH tests/scripts/entities "${EVERYTHING[@]}" --exclude outbox-macros --tests --bin axum-service
}

# The example is a separate workspace. `cargo test` also builds the binary that the script runs.
stage_loco() {
  local manifest=(--manifest-path examples/loco/Cargo.toml)
  require_packages curl:curl
  cargo fmt "${manifest[@]}" --check
  TMPDIR=$SCRATCH cargo_test --quiet --locked "${manifest[@]}"
  TMPDIR=$SCRATCH tests/scripts/loco
  cargo clippy --quiet --locked "${manifest[@]}" --all-targets -- -D warnings
}

stage_workspace() {
  TMPDIR=$SCRATCH tests/scripts/workspace
}

stage_asyncapi() {
  require_asyncapi_parser
  stage_build
  local validate=(node tests/suites/integration/schema/validate_asyncapi.cjs) document=$SCRATCH/asyncapi.json
  for schemas in examples/versioning/schemas examples/orders/contracts/schemas tests/suites/ui/schemas; do
    for mode in --header-prefix=ce- --structured; do
      "$CARGO_TARGET_DIR/debug/outbox" schema asyncapi --schemas "$schemas" "$mode" >"$document"
      "${validate[@]}" "$document"
    done
  done
  "${validate[@]}" tests/suites/integration/schema/asyncapi.json
  # Check that the validation can fail.
  for mistake in 's|/definitions/|/missing/|' 's|"boolean"|"bool"|'; do
    sed "$mistake" tests/suites/integration/schema/asyncapi.json >"$document"
    if "${validate[@]}" "$document" 2>/dev/null; then die "the parser accepted an invalid document: $mistake"; fi
  done
}

stage_deploy() {
  local package
  for package in docker-compose=5.5.1 etcd=3.4.16 kubernetes-{client,server}=1.34.3; do
    require_conda_package "$package" OUTBOX_TEST_TOOL_PREFIX
    PATH=$OUTBOX_TEST_TOOL_PREFIX/bin:$PATH
  done
  require_packages curl:curl nats-server:nats-server
  stage_build
  require_databases
  tests/scripts/deploy "$CARGO_TARGET_DIR/debug/outbox" "$SCRATCH"
}

# Checks that the benchmarks run. Their figures are meaningless in a debug build.
stage_benchmarks() {
  stage_build outbox-bench
  require_services
  require_kafka
  for suite in producer verify relay latency growth consumer saga stream upcast brokers database-transport dashboard \
    sample overhead memory modify-each changes index timers test-clock projection isolation fanout idle bulk \
    features; do
    run_quietly "$CARGO_TARGET_DIR/debug/outbox-bench" "$suite" --quick --json
    grep -q '"ratio"' "$SCRATCH/output" || die "benchmark $suite reported no ratio"
  done
  run_quietly "$CARGO_TARGET_DIR/debug/outbox-bench" disk --quick --json
}

# Unlike `unit`, this uses the default features and runs all tests of a binary in one process.
stage_plain() {
  unset OUTBOX_TEST_POSTGRES OUTBOX_TEST_MARIADB OUTBOX_TEST_RABBITMQ
  TMPDIR=$SCRATCH cargo test --quiet --locked --no-fail-fast
}

# Used by `-E` and `--area` without a stage. Omits the tests that need the servers or the patch of their own stage.
stage_filtered() {
  local PACKAGES=("${EVERYTHING[@]}")
  stage_build
  require_services
  nextest 'not test(/::stage_(kafka|clusters|debezium|search|browser|mutations)/)'
}

stage_coverage() {
  cargo llvm-cov --version &>/dev/null || require_crate cargo-llvm-cov@0.8.7
  require_services
  cargo llvm-cov nextest --no-report --ignore-run-fail "${EVERYTHING[@]}" ${area:+"--test=area_$area"} \
    --run-ignored all -E "(${filter:-all()}) & ($ORDINARY | test(::stage_drills)) - $CHILD_PROGRAMS" 2>&1 |
    tee "$SCRATCH/output"
  # `--ignore-run-fail` also ignores this error.
  if grep -q 'no tests to run' "$SCRATCH/output"; then die "the coverage stage selected no test"; fi
  touch "$SCRATCH/tests-selected"
  # A killed process can leave a corrupt profile.
  cargo llvm-cov report --summary-only --failure-mode all
}

stage_soak() {
  cargo run --release -p outbox-bench -- soak --minutes "${minutes:?}"
}

cargo_deny() {
  require_conda_package cargo-deny=0.19.0 OUTBOX_TEST_DENY_PREFIX
  "$OUTBOX_TEST_DENY_PREFIX/bin/cargo-deny" --locked check --hide-inclusion-graph "$@"
}

stage_licences() { cargo_deny --allow duplicate licenses bans sources; }

# Downloads the RustSec database from GitHub.
stage_advisories() { cargo_deny advisories; }

# Enters an empty directory with its own build cache, so that Cargo cannot change the checkout's lock file or artifacts.
enter_scratch_project() {
  export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/release-checks
  mkdir "$SCRATCH/project"
  cd "$SCRATCH/project" || exit
}

# Enters a copy of the tracked files without Cargo.lock. `--touch` makes Cargo rebuild the workspace's crates.
enter_unlocked_copy() {
  git ls-files -z ':!Cargo.lock' | tar --create --null --files-from - --file "$SCRATCH/checkout.tar"
  enter_scratch_project
  tar --extract --touch --file "$SCRATCH/checkout.tar"
}

# Compiles the published crates with the oldest versions that their requirements allow.
stage_oldest() {
  enter_unlocked_copy
  # The tests and examples require newer versions. The other published crates remain members as dependencies of the CLI.
  sed -i -e 's|^members = .*|members = ["outbox-runtime/cli"]|' -e '/^default-members = /d' Cargo.toml
  RUSTC_BOOTSTRAP=1 cargo generate-lockfile --quiet -Z direct-minimal-versions
  cargo check --quiet "${ALL_FEATURES[@]}"
}

# Compiles everything and runs the SQLite tests with the newest versions that support `rust-version`.
stage_newest() {
  enter_unlocked_copy
  cargo generate-lockfile
  cargo check --quiet "${ALL_FEATURES[@]}" --all-targets
  stage_plain
}

# Usage: readme_blocks LANGUAGE
# Prints the README's code blocks in that language.
readme_blocks() { awk -v start="\`\`\`$1" '/^```/ { found = 0 } found; $0 == start { found = 1 }' README.md; }

# Extracts the archives that `cargo publish` would upload to crates/NAME. Compilation checks the remaining files.
extract_packages() {
  local crate file
  for crate; do
    mkdir -p "crates/$crate"
    tar --extract --touch --strip-components 1 --directory "crates/$crate" --file "$SCRATCH/package/$crate"-*.crate
    for file in LICENSE-APACHE LICENSE-MIT; do
      [[ -s crates/$crate/$file ]] || die "the package $crate lacks $file"
    done
  done
  [[ -s crates/outbox-runtime/README.md ]] || die "the package outbox-runtime lacks README.md"
}

# Runs the README's program in a new project that uses the packaged crates, and then compiles all their features.
stage_packages() {
  local crates=(outbox-{macros,runtime,brokers,dashboard,cli}) crate dependencies program
  dependencies=$(readme_blocks toml) program=$(readme_blocks rust)
  cargo package --quiet --locked --no-verify --allow-dirty --target-dir "$SCRATCH" "${crates[@]/#/--package=}"
  enter_scratch_project
  extract_packages "${crates[@]}"
  mkdir src
  echo "$program" >src/main.rs
  {
    printf '[workspace]\nmembers = ["crates/*"]\n[package]\nname = "shop"\nedition = "2024"\n'
    echo "${dependencies//..\/outbox\//crates/}"
    echo '[patch.crates-io]'
    for crate in "${crates[@]}"; do echo "$crate.path = \"crates/$crate\""; done
  } >Cargo.toml
  cargo build --quiet
  run_quietly "$CARGO_TARGET_DIR/debug/shop"
  cargo check --quiet "${ALL_FEATURES[@]}"
}
