# shellcheck shell=bash
# What the scripts of the benchmarks share.

repository=$(cd "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/../.." && pwd)
target=$(realpath -m "${CARGO_TARGET_DIR:-$repository/target}")

# shellcheck source=tests/cluster/lib/common.sh
source "$repository/tests/cluster/lib/common.sh"
# shellcheck source=tests/cluster/lib/binaries.sh
source "$repository/tests/cluster/lib/binaries.sh"
# shellcheck source=tests/cluster/lib/workspace.sh
source "$repository/tests/cluster/lib/workspace.sh"
# build_program finds the Go modules under this directory.
here=$repository/tests/bench

# Exports the paths of programs in LOCKSTEP, REPLICA, OPERATOR or BENCH. A variable that is set already keeps its
# program. The others are built as for the image: static, and with the profile `shipping` or LOCKSTEP_IMAGE_PROFILE.
need_programs() { # VARIABLE…
  local -A names=([LOCKSTEP]=lockstep [REPLICA]=lockstep [OPERATOR]=lockstep-operator [BENCH]=lockstep-bench)
  local variable built path missing=() profile=${LOCKSTEP_IMAGE_PROFILE:-shipping}
  for variable; do
    [[ -z ${!variable-} || -e ${!variable} ]] || die "$variable is ${!variable}, which does not exist"
    [[ -n ${!variable-} ]] || missing+=(--bin "${names[$variable]}")
  done
  ((${#missing[@]} == 0)) || built=$(build_static "$target" "$profile" --package lockstep-bench "${missing[@]}")
  for variable; do
    path=${!variable:-$built/${names[$variable]}}
    if [[ $variable == REPLICA && -z ${REPLICA-} ]]; then
      # As in the image, the replica is the CLI under another name.
      path=$built/image/lockstep-replica
      mkdir -p "$built/image" && ln -sfn ../lockstep "$path"
    fi
    export "$variable=$(realpath --no-symlinks "$path")"
  done
}

# Runs lockstep-bench in place of the script. With `--report` first, the tables go into tests/bench/RESULTS.md.
run_bench() { # [--report] ARGUMENT…
  command -v setpriv >/dev/null || die "setpriv is missing, which ends the servers with this script: install util-linux"
  need_programs REPLICA BENCH
  local options=(--dir "$target/bench" --replica "$REPLICA")
  if [[ $1 == --report ]]; then
    options+=(--report "$repository/tests/bench/RESULTS.md")
    shift
  fi
  cd "$repository" || exit
  exec "$BENCH" "${options[@]}" "$@"
}

# Replaces the text between the markers of this name in tests/bench/RESULTS.md.
write_results() { # NAME TABLES
  local commit processor begin="/<!-- $1: begin -->/" end="/<!-- $1: end -->/"
  commit=$(git -C "$repository" describe --always)
  git -C "$repository" diff --quiet HEAD -- ':!*.md' ':!*.svg' || commit+=-dirty
  processor=$(sed -n 's/^model name.*: //p; T; q' /proc/cpuinfo)
  printf -- '- Commit %s, %s, on %s × %s.\n\n%s\n' "$commit" "$(date --utc +%F)" "$(nproc)" "$processor" "$2" |
    sed -i -e "${begin}r /dev/stdin" -e "$begin,$end{/<!--/!d}" "$repository/tests/bench/RESULTS.md"
}
