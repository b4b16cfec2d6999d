# Functions for the scripts that run tests. Source it from the top of the checkout, and only in a script.
. deploy/build/lib.sh

# The commit of each release, oldest first.
# shellcheck disable=SC2034 # For the scripts that source this file.
RELEASE_COMMITS=(ecc99f2 1db5c3b 97697ffe 0899ecf2 2cd82548 f15d82be)
# The exit status if no job has failed, but one couldn't run.
# shellcheck disable=SC2034
NOT_RUN=3

# prepare GROUP…: provides the build and these tools of tests/harness/prepare. Names all that can't be had before it installs anything.
prepare() {
  local complete=true variables
  deploy/build/prepare --check || complete=false
  tests/harness/prepare --check "$@" || complete=false
  $complete || exit 1
  # shellcheck source=/dev/null
  . deploy/env.sh || exit 1
  variables=$(tests/harness/prepare "$@") || exit 1
  eval "$variables"
  # Tests reach only their own servers, and some open thousands of connections.
  export {no_proxy,NO_PROXY}="${no_proxy:-${NO_PROXY:-}},localhost,127.0.0.1,::1"
  ulimit -Sn "$(ulimit -Hn)"
}

# Makes the quick build of all programs and tests. Without examples, each of which would compile Raft again.
build() { RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/tests/harness/rustc-wrapper} with_commit cargo build --locked --workspace --bins --tests; }

# run_tests ARGUMENT…: runs nextest on that build.
run_tests() { with_commit cargo nextest run --locked --workspace --tests "$@"; }

# The operators are a workspace of their own, because of their dependencies.
run_operator_tests() (cd tests/operators && cargo nextest run --locked)

# listed_tests slow|ci: prints the nextest filterset of that list.
listed_tests() { echo "($(grep '^[^#]' "tests/harness/$1-tests.txt" | paste -sd '|'))"; }

# briefly COMMAND…: runs tests with few seeds and little fuzzing. tests/nightly has jobs for more.
briefly() { SEEDS=${SEEDS:-0..24} LIVENESS_SEEDS=${LIVENESS_SEEDS:-0..9} KONTIKI_FUZZ_SECONDS=${KONTIKI_FUZZ_SECONDS:-0.1} "$@"; }

# Makes the script end with a list of what this machine can't run. With CI=true, that is a failure.
list_skipped_at_exit() {
  # Tests add lines to this file (tests/support/skip.rs).
  KONTIKI_SKIPPED=$(mktemp)
  export KONTIKI_SKIPPED
  trap list_skipped EXIT
}

# Whether nextest has reported a test since list_skipped_at_exit made its empty file. With --no-run, it also exits with 0.
has_run_tests() {
  local report
  for report in target/nextest/*/junit.xml; do
    if [ "$report" -nt "$KONTIKI_SKIPPED" ] && grep -q '<testcase' "$report"; then return; fi
  done
  return 1
}

list_skipped() {
  local status=$?
  if [ -s "$KONTIKI_SKIPPED" ]; then
    echo "$0: SKIPPED on this machine:"
    sort -u "$KONTIKI_SKIPPED" | sed 's/^/  /'
    [ "${CI:-}" != true ] || status=1
  elif [ "$status" -eq 0 ] && has_run_tests; then
    echo "$0: everything has passed in $SECONDS s, and nothing was skipped"
  elif [ "$status" -eq 0 ]; then
    echo "$0: no test was run"
  fi
  rm "$KONTIKI_SKIPPED"
  exit "$status"
}

# release_dir COMMIT: prints where the cache keeps what belongs to an earlier release.
release_dir() {
  local commit
  commit=$(git rev-parse --verify --quiet "$1^{commit}") || die "$1 is not a commit of this clone (is it shallow?)"
  echo "$KONTIKI_CACHE/release-$commit"
}

# unpack_release COMMIT DIRECTORY: replaces the directory with the sources of an earlier release.
unpack_release() { rm -rf "$2" && mkdir -p "$2" && git archive "$1" | tar -x -C "$2"; }

# in_release COMMIT COMMAND…: runs a command in the sources of an earlier release, with the settings of the quick build.
# Source deploy/env.sh first.
in_release() (
  set -e
  source=$(release_dir "$1")/source
  unpack_release "$1" "$source"
  rocksdb() { grep -A1 '^name = "librocksdb-sys"' "$1/Cargo.lock"; }
  # The crate then compiles the RocksDB of that release.
  [ "$(rocksdb .)" = "$(rocksdb "$source")" ] || unset ROCKSDB_LIB_DIR ROCKSDB_STATIC
  # Its own profiles come last in the manifest.
  sed -i '/^\[profile\./,$d' "$source/Cargo.toml"
  sed -n '/^\[profile\./,$p' Cargo.toml >>"$source/Cargo.toml"
  # Releases share their dependencies. Their own crates have the same names, so none is kept.
  rm -rf "$KONTIKI_CACHE"/target-of-releases/*/build/kontiki{,-*}
  cd "$source"
  CARGO_TARGET_DIR=$KONTIKI_CACHE/target-of-releases CARGO_INCREMENTAL=0 "${@:2}"
)

# build_into FILE PROFILE: builds the server in the current directory, and moves it there.
build_into() { cargo build --locked --profile "$2" --bin kontiki && mv "$CARGO_TARGET_DIR/${2/dev/debug}/kontiki" "$1"; }

# is_baseline COMMIT: whether the binary $BASELINE reports that commit.
is_baseline() { [[ -n ${BASELINE:-} && $("$BASELINE" version) == *" commit $1"* ]]; }

# release_binary COMMIT dev|release: prints the path of an earlier release's server. Unless that is $BASELINE, it is built once with this profile.
release_binary() (
  set -e
  if is_baseline "$1"; then
    realpath "$BASELINE"
    exit
  fi

  binary=$(release_dir "$1")/kontiki
  [ "$2" = dev ] || binary+=-$2
  if [ ! -x "$binary" ]; then
    # shellcheck source=/dev/null
    . deploy/env.sh
    KONTIKI_COMMIT=$1 in_release "$1" build_into "$binary" "$2" >&2
  fi
  echo "$binary"
)
