# shellcheck shell=bash
# The command line of tests/run, and the execution of its steps.
#
# tests/run calls `main` in the root of the repository. It defines these names:
#
#   table           the steps
#   common_inputs   the inputs of every step
#   workspaces      the directories of the Cargo workspaces
#   step_NAME       the command of a step
#   fetch_NEED      gets a need ahead of its step (optional)
#   overrides       prints the variables that change what a step of the long suite tests
#   set_up          sets `logs` to a directory

# shellcheck source=count.sh
source "${BASH_SOURCE[0]%/*}/count.sh"
# shellcheck source=inputs.sh
source "${BASH_SOURCE[0]%/*}/inputs.sh"
# shellcheck source=needs.sh
source "${BASH_SOURCE[0]%/*}/needs.sh"
# shellcheck source=record.sh
source "${BASH_SOURCE[0]%/*}/record.sh"
# shellcheck source=table.sh
source "${BASH_SOURCE[0]%/*}/table.sh"

# Bash reads the steps at the start, so a later change to the file does not reach this run.
loaded_steps=$(<tests/run)
steps=() left_out=() groups=() skipped=0 up_to_date=0 logs=''

usage() { sed -n '1d; /^#/!q; s/^# \{0,1\}//p' tests/run; }

# Prints the digest under which a step that starts now can be recorded, or prints the reason against it and fails.
recordable_digest() { # STEP
  local name
  for name in $(overrides); do
    [[ -z ${!name-} ]] || { echo "$name is set" && return 1; }
  done
  digest_of "$1"
}

show_measurements() { # STEP LOG
  local shown
  shown=$(shown_of "$1")
  case $shown in
  '') ;;
  tail) tail -n 60 "$2" ;;
  *) grep -aF -e "$shown" "$2" ;;
  esac
}

# Runs a step, and appends "STEP PASSED FAILED" to the file $counts.
run_step() { # STEP
  local name=$1 log=$logs/$1.log code=0 passed failed seconds cpu stamp digest commit='' TIMEFORMAT='%R %U %S'
  if is_long "$name"; then
    if digest=$(recordable_digest "$name"); then
      stamp=$(stamp_of "$name") commit=$(git rev-parse --short=12 HEAD)
    else
      echo "$name will not be recorded: $digest"
    fi
  fi

  # The outer subshell keeps the CPU time of the background job out of this step's.
  (time { ("step_$name") >"$log" 2>&1 </dev/null; }) 2>"$logs/$name.time" || code=$?
  read -r seconds cpu < <(awk 'END { printf "%.0f %.0f\n", $1, $2 + $3 }' "$logs/$name.time")
  read -r passed failed < <(count_checks "$log" "$code")
  if ((failed > 0)); then tail -n 80 "$log"; else show_measurements "$name" "$log"; fi

  if [[ -z $commit ]]; then
    :
  elif [[ $(stamp_of "$name") != "$stamp" ]]; then
    echo "$name is not recorded: its inputs changed while it ran"
  elif ((failed > 0)); then
    record_failure "$name" "$digest"
  else
    record_pass "$name" "$commit" "$digest" "$seconds" "$passed"
  fi
  echo "$name $passed $failed" >>"$counts"
  echo "== $name: $passed passed, $failed failed, $seconds s, $cpu CPU s ($log)"
}

# Fetches the tools of all steps, and then runs the background steps in the processor time that the others leave.
run_background() { # STEP…
  local need step
  # A foreground step may wait for these, so they keep the normal priority. That step repeats and reports a failure.
  for need in $(all_needs "$@"); do
    ! declare -F "fetch_$need" >/dev/null || "fetch_$need"
  done >"$logs/fetch.log" 2>&1
  # Each Cargo command briefly locks the shared package cache, so the job must not starve, as the idle class would.
  renice -n 10 $$ >/dev/null 2>&1
  # Linux shares processor time between sessions and cgroups first, so the cluster would not outrank a mere process.
  { echo 10 >/proc/self/autogroup; } 2>/dev/null
  for step; do [[ $(job_of "$step") != bg ]] || run_step "$step"; done
}

# Prints the state of each step of the long suite, and fails if any is outstanding.
show_status() {
  local step state verdict total=0 outstanding=0
  for step in $(steps_of long); do
    total=$((total + 1)) verdict=ok
    state=$(state_of "$step")
    case $? in
    1) verdict=outstanding outstanding=$((outstanding + 1)) ;;
    2) return 2 ;;
    esac
    printf '%-12s %-16s %s\n' "$verdict" "$step" "$state"
  done
  echo "$outstanding of $total steps are outstanding"
  ((outstanding == 0))
}

# Removes the steps that have passed from `steps`. The message has no "N passed", which is the figure of this run.
drop_passed_steps() {
  local step state rest=()
  for step in "${steps[@]}"; do
    if state=$(state_of "$step"); then
      echo "== $step: up to date, because it $state"
      up_to_date=$((up_to_date + 1))
    else
      rest+=("$step")
    fi
  done
  steps=("${rest[@]}")
}

# Removes the steps that cannot run on this machine from `steps`, and counts them as skipped or failed.
drop_impossible_steps() { # SUITE
  local step missing verdict=skipped rest=()
  [[ -n $(missing_for "${steps[@]}") ]] || return 0
  [[ -n $1 && -z ${LOCKSTEP_SKIP_NOTHING-} ]] || verdict=failed
  for step in "${steps[@]}"; do
    missing=$(missing_for "$step")
    [[ -n $missing ]] || { rest+=("$step") && continue; }
    left_out+=("== $step: $verdict, because this machine lacks:"$'\n'"  ${missing//$'\n'/$'\n'  }")
    echo "${left_out[-1]}"
    rm -f "$logs/$step.log"
    if [[ $verdict == skipped ]]; then skipped=$((skipped + 1)); else echo "$step 0 1" >>"$counts"; fi
  done
  steps=("${rest[@]}")
}

# The job gets its own session and process group, so that the trap ends all of its children.
start_job() { # --background|--beside STEP…
  setsid tests/run "$1" "$counts" "${@:2}" &
  groups+=("$!")
}

# Waits for the jobs that were started last, until this many remain.
finish_jobs() { # COUNT
  while ((${#groups[@]} > $1)); do
    wait "${groups[-1]}"
    unset 'groups[-1]'
  done
}

run_in_turn() { # STEP…
  local step
  for step; do echo "== $step" && run_step "$step"; done
}

# Steps that the user names all run in the foreground, one at a time.
run_steps() { # SUITE
  local step job=fg background beside=()
  [[ -z $1 ]] || ((${#steps[@]} == 0)) || start_job --background "${steps[@]}"
  background=${#groups[@]}
  for step in "${steps[@]}"; do
    [[ -z $1 ]] || job=$(job_of "$step")
    case $job in
    with) beside+=("$step") ;;
    fg)
      ((${#beside[@]} == 0)) || start_job --beside "${beside[@]}"
      beside=()
      run_in_turn "$step"
      finish_jobs "$background"
      ;;
    esac
  done
  run_in_turn "${beside[@]}"
  finish_jobs 0
  for step in "${steps[@]}"; do
    grep -q "^$step " "$counts" || echo "$step 0 1" >>"$counts"
  done
}

summarize() { # SUITE
  local step passed failed outstanding=''
  # The end of the output is all that some CI systems show, so it repeats what did not run and which Rust tests failed.
  ((${#left_out[@]} == 0 || ${#steps[@]} == 0)) || printf '%s\n' "${left_out[@]}"
  awk '$3 > 0 { broken = broken " " $1 } END { if (broken) print "failed:" broken }' "$counts"
  while read -r step _ failed; do
    ((failed == 0)) || grep -sh -E '^test .* FAILED$' "$logs/$step.log" | head -n 20
  done <"$counts"
  echo "took $((SECONDS / 60)) min $((SECONDS % 60)) s"
  case $1 in
  fast) echo 'not run: the tests on a real Kubernetes (make test)' ;;
  long)
    ((up_to_date == 0)) || echo "steps up to date and not counted: $up_to_date (make test-long AGAIN=1 runs them too)"
    for step in $(steps_of long); do state_of "$step" >/dev/null || outstanding+=" $step"; done
    echo "outstanding:${outstanding:- none}"
    ;;
  esac
  read -r passed failed < <(awk '{ p += $2; f += $3 } END { print p + 0, f + 0 }' "$counts")
  echo "$passed passed, $failed failed$( ((skipped == 0)) || echo ", $skipped skipped")"
  # A run that had to skip everything has shown nothing.
  ((failed == 0 && (passed > 0 || skipped == 0)))
}

main() {
  local suite='' step
  # Descriptor 9 is the lock of .ci/run, which Make holds. A daemon that outlives its step must not inherit it.
  exec 9>&-
  case $* in
  -h | --help) usage; return ;;
  '' | list | inputs) usage && return 2 ;;
  'list '*) steps_of "$2" || { echo "unknown suite $2" >&2 && return 2; }; return ;;
  esac
  # The code up to here must work in bash 3.2, so that macOS gets this answer.
  [[ $(uname -s) == Linux ]] || { printf 'The tests need Linux.\n0 passed, 1 failed\n' && return 1; }
  case $* in
  status) show_status; return ;;
  'inputs '*)
    is_long "$2" || { echo "$2 is not a step of the long suite, and only those have inputs" >&2 && return 2; }
    can_find_inputs && input_files "$2"
    return
    ;;
  '--background '*) counts=$2 && set_up && run_background "${@:3}"; return ;;
  '--beside '*) counts=$2 && set_up && run_in_turn "${@:3}"; return ;;
  all | fast | long | 'long --again') suite=$1 && mapfile -t steps < <(steps_of "$1") ;;
  *) steps=("$@") ;;
  esac
  for step in "${steps[@]}"; do
    [[ -n $(suite_of "$step") ]] ||
      { echo "unknown step $step; the steps are: $(rows | cut -d '|' -f1 | xargs)" && return 2; }
    ! is_long "$step" || install_packages_for jq
  done
  check_inputs "${steps[@]}" || return 2
  [[ $* != long ]] || drop_passed_steps

  set_up && counts=$(mktemp) || return
  trap '((${#groups[@]} == 0)) || kill -- "${groups[@]/#/-}" 2>/dev/null; rm -f "$counts"' EXIT
  # Without this, bash would go on to the next step after a program that handles Ctrl-C itself.
  trap 'exit 130' INT
  echo 'checking what this machine has'
  install_for "${steps[@]}"
  drop_impossible_steps "$suite"
  run_steps "$suite"
  summarize "$suite"
}
