# shellcheck shell=bash
# What the scripts of the benchmarks share.

repository=$(cd "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/../.." && pwd)
target=$(realpath -m "${CARGO_TARGET_DIR:-$repository/target}")

# shellcheck source=tests/cluster/lib/common.sh
source "$repository/tests/cluster/lib/common.sh"
# shellcheck source=tests/cluster/lib/binaries.sh
source "$repository/tests/cluster/lib/binaries.sh"
# build_program finds the Go modules under this directory.
here=$repository/tests/bench

# Runs a subcommand of lockstep-bench in place of the script. REPLICA and BENCH name programs that are already built.
# With `--report` first, the tables go into tests/bench/RESULTS.md.
run_bench() { # [--report] SUBCOMMAND OPTION…
  local variable bench options=(--dir "$target/bench")
  command -v setpriv >/dev/null || die "setpriv is missing, which ends the servers with this script: install util-linux"
  for variable in REPLICA BENCH; do
    [[ -z ${!variable-} || -e ${!variable} ]] || die "$variable is ${!variable}, which does not exist"
  done
  if [[ -z ${REPLICA-} || -z ${BENCH-} ]]; then
    cargo build --quiet --release --locked --manifest-path "$repository/Cargo.toml" \
      --package lockstep-replica --package lockstep-bench
  fi
  bench=$(realpath "${BENCH:-$target/release/lockstep-bench}")
  options+=(--replica "$(realpath "${REPLICA:-$target/release/lockstep-replica}")")
  if [[ $1 == --report ]]; then
    options+=(--report "$repository/tests/bench/RESULTS.md")
    shift
  fi
  cd "$repository" || exit
  exec "$bench" "${options[@]}" "$@"
}
