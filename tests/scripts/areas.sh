# shellcheck shell=bash
# Finds the areas of the integration tests, each of which is one test binary. Sourced by tests/run.

SUITE=tests/suites/integration

list_areas() { basename -s .rs "$SUITE"/area_*.rs | sed 's/^area_//'; }

# Prints each area that declares the top-level module.
areas_of_module() { { grep -lxF "mod $1;" "$SUITE"/area_*.rs || true; } | sed 's/.*area_\(.*\)\.rs/\1/'; }

# Prints the area that contains every integration test of a nextest filter, or nothing if that is not evident.
area_of_filter() {
  local prefix='^test\((/\^|=)([a-z_]+)::(([a-z_0-9]+)::)?' union='[|+]|\bor\b' module path
  # Alternatives in a group, as in `^cli::(help|logs)`, share the prefix.
  [[ ! $(sed -E 's/\([a-z_0-9:|]*\)//g' <<<"$1") =~ $union && $1 =~ $prefix ]] || return 0
  module=${BASH_REMATCH[2]} path=${BASH_REMATCH[2]}/${BASH_REMATCH[4]}
  # Some modules, such as `relay::simulation`, exist only in the library.
  if [[ -e $SUITE/$module.rs || -e $SUITE/$path.rs || -d $SUITE/$path ]]; then areas_of_module "$module"; fi
}

# Cargo ignores a file that no crate declares, so its tests would silently not run.
check_areas() {
  local name
  for name in $(basename -s .rs "$SUITE"/*.rs "$SUITE"/*/); do
    if [[ $name == area_* ]]; then
      grep -qxF "path = \"suites/integration/$name.rs\"" tests/Cargo.toml ||
        die "$name.rs is not built; add a [[test]] to tests/Cargo.toml"
    else
      (($(areas_of_module "$name" | wc -l) == 1)) || die "declare 'mod $name;' in exactly one of $SUITE/area_*.rs"
    fi
  done
}
