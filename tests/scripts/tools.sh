# shellcheck shell=bash
# Installs tools and manages the cache. Sourced by tests/run.

if [[ ${OUTBOX_TEST_CACHE:-} ]]; then
  CACHE=$(realpath -m "$OUTBOX_TEST_CACHE")
elif ((EUID == 0)); then
  # PostgreSQL refuses to run as root, and other users cannot read root's home directory.
  CACHE=/var/cache/outbox-tests
else
  CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/outbox-tests
fi
TOOLS=$CACHE/tools
LOCATE=$(realpath "$(dirname "${BASH_SOURCE[0]}")/locate")
PATH=$PATH:/usr/sbin

die() {
  echo "error: $*" >&2
  exit 1
}

# Each argument is DEBIAN_PACKAGE:NAME. If `locate` does not find NAME, installs the package where possible, or fails.
require_packages() {
  local entry names=() packages=() sudo=()
  for entry; do
    "$LOCATE" "${entry#*:}" &>/dev/null || names+=("${entry#*:}") packages+=("${entry%%:*}")
  done
  ((${#names[@]})) || return 0
  local advice="not found: ${names[*]}; add the equivalents of these Debian packages to PATH: ${packages[*]}"
  ((EUID == 0)) || sudo=(sudo)
  hash apt-get "${sudo[@]}" 2>/dev/null || die "$advice"
  echo "Installing system packages with apt-get: ${packages[*]}"
  "${sudo[@]}" apt-get update -qq || die "$advice"
  "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive \
    apt-get install -y -qq --no-install-recommends "${packages[@]}" >/dev/null || die "$advice"
  for entry in "${names[@]}"; do "$LOCATE" "$entry" >/dev/null || exit; done
}

# Runs COMMAND... to create DIRECTORY, unless an earlier installation completed.
install_once() {
  local directory=$1
  [[ ! -e $directory/.installed ]] || return 0
  echo "Installing ${directory##*/} in $TOOLS"
  rm -rf "$directory"
  "${@:2}"
  touch "$directory/.installed"
}

# Adds the binaries of NAME@VERSION to PATH. Further arguments go to `cargo install`.
require_crate() {
  local root=$TOOLS/${1/@/-}
  install_once "$root" env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0 \
    cargo install --locked --debug --root "$root" "$@"
  PATH=$root/bin:$PATH
}

require_micromamba() {
  command -v micromamba >/dev/null ||
    die "micromamba is required to install recent servers and tools; see https://mamba.readthedocs.io"
}

# Installs NAME=VERSION from conda-forge and exports its prefix as VARIABLE.
require_conda_package() {
  local prefix=$TOOLS/${1/=/-}
  install_once "$prefix" micromamba create --quiet --yes --prefix "$prefix" --override-channels -c conda-forge "$1"
  export "$2=$prefix"
}

# Like `require_crate`, but downloads conda-forge's build if micromamba is installed, which saves minutes.
require_tool() {
  if command -v micromamba >/dev/null; then require_conda_package "${1/@/=}" OUTBOX_TEST_TOOL_PREFIX; fi
  # Both install to the same directory, so this compiles only if nothing was downloaded.
  require_crate "$@"
}

require_python_packages() {
  local cloudevents=2.2.0 jsonschema=4.26.0
  require_packages python3-pip:pip3
  export OUTBOX_TEST_PYTHON=$TOOLS/cloudevents-$cloudevents-jsonschema-$jsonschema
  install_once "$OUTBOX_TEST_PYTHON" env PIP_ROOT_USER_ACTION=ignore \
    pip3 install --quiet --disable-pip-version-check --no-warn-conflicts \
    --target "$OUTBOX_TEST_PYTHON" "cloudevents==$cloudevents" "jsonschema==$jsonschema"
}

# The SMTP server of the email recipe.
require_aiosmtpd() {
  local version=1.4.6
  require_packages python3-pip:pip3
  export OUTBOX_TEST_AIOSMTPD=$TOOLS/aiosmtpd-$version
  install_once "$OUTBOX_TEST_AIOSMTPD" env PIP_ROOT_USER_ACTION=ignore \
    pip3 install --quiet --disable-pip-version-check --no-warn-conflicts \
    --target "$OUTBOX_TEST_AIOSMTPD" "aiosmtpd==$version"
}

# An emulator of SNS and SQS. Its `server` extra would add the dependencies of every other AWS service.
require_moto() {
  local version=5.2.7
  require_packages python3-pip:pip3
  export OUTBOX_TEST_MOTO=$TOOLS/moto-$version
  install_once "$OUTBOX_TEST_MOTO" env PIP_ROOT_USER_ACTION=ignore \
    pip3 install --quiet --disable-pip-version-check --no-warn-conflicts \
    --target "$OUTBOX_TEST_MOTO" "moto==$version" flask flask-cors
}

# Debian 12's Node.js is too old for the parser's dependencies.
require_asyncapi_parser() {
  local version=3.6.6
  local root=$TOOLS/asyncapi-parser-$version
  require_conda_package nodejs=22.22.3 OUTBOX_TEST_NODE_PREFIX
  PATH=$OUTBOX_TEST_NODE_PREFIX/bin:$PATH
  install_once "$root" npm install --loglevel error --ignore-scripts --no-audit --no-fund \
    --prefix "$root" "@asyncapi/parser@$version"
  export NODE_PATH=$root/node_modules
}

# Usage: download_jars DIRECTORY GROUP:ARTIFACT:VERSION...
# Downloads Maven artifacts and their runtime dependencies to DIRECTORY/libs.
download_jars() {
  local directory=$1 coordinates group artifact version
  require_packages maven:mvn
  mkdir -p "$directory"
  {
    echo '<project><modelVersion>4.0.0</modelVersion>'
    echo '<groupId>outbox</groupId><artifactId>tests</artifactId><version>1</version><dependencies>'
    for coordinates in "${@:2}"; do
      IFS=: read -r group artifact version <<<"$coordinates"
      echo "<dependency><groupId>$group</groupId><artifactId>$artifact</artifactId><version>$version</version></dependency>"
    done
    echo '</dependencies></project>'
  } >"$directory/pom.xml"
  mvn --quiet --batch-mode --file "$directory" -DoutputDirectory=libs -DincludeScope=runtime \
    org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies
}

# Installs Apache Kafka with its tools and Kafka Connect. The tests then use it instead of librdkafka's mock cluster.
require_kafka_jars() {
  local version=4.4.0
  require_packages openjdk-17-jre-headless:java
  export OUTBOX_TEST_KAFKA_PREFIX=$TOOLS/kafka-$version
  install_once "$OUTBOX_TEST_KAFKA_PREFIX" download_jars "$OUTBOX_TEST_KAFKA_PREFIX" \
    org.apache.kafka:{kafka_2.13,kafka-tools,connect-runtime}:"$version" org.slf4j:slf4j-simple:1.7.36
}

require_debezium() {
  local version=3.7.1.Final
  export OUTBOX_TEST_DEBEZIUM_PREFIX=$TOOLS/debezium-$version
  install_once "$OUTBOX_TEST_DEBEZIUM_PREFIX" download_jars "$OUTBOX_TEST_DEBEZIUM_PREFIX" \
    "io.debezium:debezium-connector-postgres:$version"
}

require_build_tools() {
  require_packages gcc:cc g++:c++ make:make git:git python3:python3 pkg-config:pkg-config libssl-dev:libssl \
    openssl:openssl
}

prepare_build() {
  command -v cargo >/dev/null || die "cargo is not on PATH; install Rust from https://rustup.rs"
  require_build_tools
  cargo nextest --version &>/dev/null || require_tool cargo-nextest@0.9.132

  # Clippy and rustdoc use the `dev` profile. With this setting, they share the tests' macros and build scripts.
  export CARGO_PROFILE_DEV_INCREMENTAL=true

  # librdkafka's makefile ignores Cargo's profile and uses `-g -O2`, which takes minutes. Replace those flags.
  export GNUMAKEFLAGS='CPPFLAGS=-fPIC\ -I.'

  CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$CACHE/target}")
  export CARGO_TARGET_DIR
  # Cargo compares modification times, so it could take another checkout's artifacts for current ones.
  local owner=$CARGO_TARGET_DIR/checkout
  if [[ -e $owner && $(<"$owner") != "$PWD" ]]; then
    cargo clean --quiet --workspace
  fi
  mkdir -p "$CARGO_TARGET_DIR"
  echo "$PWD" >"$owner"
}
