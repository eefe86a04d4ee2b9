# shellcheck shell=bash
# A minimal test harness for the scripts in this directory.

repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source=../cluster/lib/common.sh
source "$repository/tests/cluster/lib/common.sh"
# shellcheck source=../cluster/lib/binaries.sh
source "$repository/tests/cluster/lib/binaries.sh"

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
passed=0 failed=0

# Runs each function whose name starts with test_ in a subshell, in an empty directory. A test ends at its first failing
# command.
run_tests() {
  local test status
  for test in $(compgen -A function test_); do
    mkdir "$scratch/$test"
    # bash ignores `set -e` in a command whose status is tested, so the status is read afterwards.
    set +e
    (
      set -eE
      shopt -s inherit_errexit
      trap 'echo "failed at line $LINENO: $BASH_COMMAND" >&2' ERR
      cd "$scratch/$test"
      "$test"
    ) >"$scratch/output" 2>&1 </dev/null
    status=$?
    set -e
    if ((status == 0)); then
      passed=$((passed + 1))
      echo "ok      ${test#test_}"
    else
      failed=$((failed + 1))
      echo "FAILED  ${test#test_}"
      tail -n 40 "$scratch/output" | sed 's/^/        /'
    fi
  done
  echo "${0##*/}: $passed passed, $failed failed"
  ((failed == 0))
}

contains() { # TEXT PART
  [[ $1 == *"$2"* ]] || { printf 'expected "%s" in:\n%s\n' "$2" "$1" >&2 && return 1; }
}

lacks() { # TEXT PART
  [[ $1 != *"$2"* ]] || { printf 'unexpected "%s" in:\n%s\n' "$2" "$1" >&2 && return 1; }
}

fails_with() { # MESSAGE COMMAND…
  local output
  if output=$("${@:2}" 2>&1); then
    printf 'unexpected success of: %s\n' "${*:2}" >&2
    return 1
  fi
  contains "$output" "$1"
}

copy_checkout() { # DIRECTORY
  mkdir "$1"
  tar --create --directory "$repository" --exclude={.git,.lockstep,node_modules,target} . | tar -x -C "$1"
}

change_docs_charts_and_tests() { # CHECKOUT
  echo | tee -a "$1"/{README.md,docs/guides/tutorial.md,charts/lockstep/values.yaml} \
    "$1"/{tests/e2e/src/main.rs,replica/tests/replica/main.rs,replica/engine/tests/added.rs} >/dev/null
}

# Creates a program in ./bin, and puts that directory first in PATH.
stand_in() { # NAME SCRIPT
  mkdir -p bin
  rm -f "bin/$1"
  printf '#!/usr/bin/env bash\n%s\n' "$2" >"bin/$1"
  chmod +x "bin/$1"
  PATH=$PWD/bin:$PATH
}
