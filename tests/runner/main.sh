# shellcheck shell=bash
# The command line of tests/run, and the execution of its steps.
#
# tests/run calls `main` in the root of the repository. It defines these names:
#
#   step_NAME                      a step
#   select_suite SUITE             sets the arrays `steps` and `background`; fails if there is no such suite
#   needs_of STEP                  prints names from needs.sh
#   overrides                      prints the variables that change what a step of the long suite tests
#   set_up                         sets `logs` to a directory, and `target` to that of Cargo
#   start_background SUITE         runs in the background job, before its steps
#   show_measurements STEP LOG     prints the part of a passed step's log that is worth reading

# shellcheck source=count.sh
source "${BASH_SOURCE[0]%/*}/count.sh"
# shellcheck source=needs.sh
source "${BASH_SOURCE[0]%/*}/needs.sh"
# shellcheck source=record.sh
source "${BASH_SOURCE[0]%/*}/record.sh"
# shellcheck source=reuse.sh
source "${BASH_SOURCE[0]%/*}/reuse.sh"

steps=() background=() logs='' target=''

usage() { sed -n '1d; /^#/!q; s/^# \{0,1\}//p' tests/run; }

steps_of() (select_suite "$1" && printf '%s\n' "${steps[@]}" ${background[@]+"${background[@]}"}) # SUITE

is_long() { grep -qxF -e "$1" <<<"$(steps_of long)"; } # STEP

# Bash has read these files at the start, so a later change does not reach the steps of this run.
runner_stamp() { stamp_of tests/run tests/runner; }

# Prints the commit at which a step that starts now can be recorded. If there is none, it prints the reason and fails.
recordable_commit() {
  local name
  for name in $(overrides); do
    [[ -z ${!name-} ]] || { echo "$name is set" && return 1; }
  done
  [[ $(runner_stamp) == "$loaded_runner" ]] || { echo 'tests/run changed after it started' && return 1; }
  commit_under_test
}

# Runs a step, and appends "STEP PASSED FAILED" to the file $counts.
run_step() { # STEP
  local name=$1 log=$logs/$1.log began=$SECONDS code=0 passed failed seconds stamp commit='' obstacle=''
  [[ -n ${in_background-} ]] || echo "== $name"
  if is_long "$name"; then
    stamp=$(sources_stamp)
    commit=$(recordable_commit) || obstacle=$commit commit=''
    [[ -z $obstacle ]] || echo "$name will not be recorded: $obstacle"
  fi

  ("step_$name") >"$log" 2>&1 </dev/null || code=$?
  seconds=$((SECONDS - began))
  read -r passed failed < <(count_checks "$log" "$code")
  if ((failed > 0)); then tail -n 80 "$log"; else show_measurements "$name" "$log"; fi

  if [[ -z $commit ]]; then
    :
  elif [[ $(sources_stamp) != "$stamp" ]] || ! same_sources "$commit"; then
    echo "$name is not recorded: the sources changed while it ran"
  elif ((failed > 0)); then
    record_failure "$name"
  else
    record_pass "$name" "$commit" "$seconds" "$passed"
  fi
  echo "$name $passed $failed" >>"$counts"
  echo "== $name: $passed passed, $failed failed, $seconds s ($log)"
}

run_background() { # SUITE STEP…
  local step in_background=yes
  start_background "$1"
  for step in "${@:2}"; do run_step "$step"; done
}

# Prints the state of each step of the long suite, and fails if any is outstanding.
show_status() {
  local step state verdict total=0 outstanding=0
  for step in $(steps_of long); do
    total=$((total + 1)) verdict=ok
    state=$(state_of "$step") || verdict=outstanding outstanding=$((outstanding + 1))
    printf '%-12s %-16s %s\n' "$verdict" "$step" "$state"
  done
  echo "$outstanding of $total steps are outstanding"
  ((outstanding == 0))
}

# Prints the steps that have not passed with the present sources.
outstanding_among() { # STEP…
  local step
  for step; do state_of "$step" >/dev/null || echo "$step"; done
}

# Removes the steps that have passed from `steps` and `background`. The message has no "N passed", because that is the
# figure of this run.
skip_passed_steps() {
  local step state
  for step in $(steps_of long); do
    if state=$(state_of "$step"); then
      echo "== $step: skipped, because it $state"
      skipped=$((skipped + 1))
    fi
  done
  # shellcheck disable=SC2207 # Step names are single words, and bash 3.2 has no mapfile.
  steps=($(outstanding_among "${steps[@]}")) background=($(outstanding_among ${background[@]+"${background[@]}"}))
}

# Lists everything that the machine lacks, and what can run without it. It asks no question.
check_needs() { # SUITE STEP…
  local missing step possible=''
  missing=$(missing_for "${@:2}")
  [[ -n $missing ]] || return 0
  printf 'No test has run, because this machine lacks:\n  %s\n' "${missing//$'\n'/$'\n'  }"
  if [[ $1 == all ]]; then
    # shellcheck disable=SC2046 # Step names are single words.
    missing=$(missing_for $(steps_of fast) | cut -d: -f1)
    if [[ -z $missing ]]; then
      echo 'Run "make test-fast" instead. It omits the cluster and needs no root.'
      return 1
    fi
    echo "\"make test-fast\" omits the cluster and needs no root, but it still needs: ${missing//$'\n'/, }"
  fi
  for step in "${@:2}"; do [[ -n $(missing_for "$step") ]] || possible+=" $step"; done
  [[ -z $possible ]] || echo "These steps can run here: tests/run$possible"
  return 1
}

run_steps() { # SUITE
  local step
  if [[ -n $1 ]] && ((${#steps[@]} + ${#background[@]} > 0)); then
    # The background job gets its own session and process group, so that the trap ends all of its children.
    setsid tests/run --background "$counts" "$1" "${background[@]}" &
    group=$!
  fi
  for step in "${steps[@]}"; do run_step "$step"; done
  [[ -z $group ]] || wait "$group"
  for step in "${background[@]}"; do
    grep -q "^$step " "$counts" || echo "$step 0 1" >>"$counts"
  done
}

summarize() { # SUITE
  local step passed failed outstanding
  awk '$3 > 0 { broken = broken " " $1 } END { if (broken) print "failed:" broken }' "$counts"
  # The end of the output is all that some CI systems show, so it repeats the names of the failed Rust tests.
  while read -r step _ failed; do
    ((failed == 0)) || grep -sh -E '^test .* FAILED$' "$logs/$step.log" | head -n 20
  done <"$counts"
  echo "took $((SECONDS / 60)) min $((SECONDS % 60)) s"
  case $1 in
  fast) echo 'not run: the tests on a real Kubernetes (make test)' ;;
  long)
    ((skipped == 0)) || echo "steps skipped and not counted: $skipped (make test-long AGAIN=1 runs them too)"
    # shellcheck disable=SC2046 # Step names are single words.
    outstanding=$(outstanding_among $(steps_of long) | xargs)
    echo "outstanding: ${outstanding:-none}"
    ;;
  esac
  read -r passed failed < <(awk '{ p += $2; f += $3 } END { print p + 0, f + 0 }' "$counts")
  echo "$passed passed, $failed failed"
  ((failed == 0))
}

main() {
  local suite=${1-} step selected skipped=0
  case $* in
  '' | -h | --help | list) usage && return 2 ;;
  status) show_status; return ;;
  'list '*) steps_of "$2" || { echo "unknown suite $2" >&2 && return 2; }; return ;;
  '--background '*)
    counts=$2 loaded_runner=$(runner_stamp)
    set_up && run_background "${@:3}"
    return
    ;;
  long) select_suite long && skip_passed_steps ;;
  'long --again') select_suite long ;;
  *) { (($# == 1)) && select_suite "$1"; } || steps=("$@") suite='' ;;
  esac

  selected=(${steps[@]+"${steps[@]}"} ${background[@]+"${background[@]}"})
  for step in ${selected[@]+"${selected[@]}"}; do
    if ! declare -F "step_$step" >/dev/null; then
      echo "unknown step $step; the steps are: $(compgen -A function step_ | sed 's/^step_//' | xargs)"
      return 2
    fi
  done
  check_needs "$suite" ${selected[@]+"${selected[@]}"} || { echo '0 passed, 1 failed' && return 1; }

  set_up && counts=$(mktemp) || return
  [[ -z ${CI-} ]] || reuse_builds "$target"
  loaded_runner=$(runner_stamp) group=''
  trap '[[ -z $group ]] || kill -- "-$group" 2>/dev/null; rm -f "$counts"' EXIT
  # Without this, bash would go on to the next step after a program that handles Ctrl-C itself.
  trap 'exit 130' INT
  run_steps "$suite"
  record_builds "$target"
  summarize "$suite"
}
