# shellcheck shell=bash
# The record of the long suite: one row for each step, with the last commit at which it passed.
#
# A row has a digest of the step's inputs, and holds wherever they have that digest. The commit is only for the reader,
# so the record also works in a shallow clone and after a rebase.
#
# A step is not recorded if its inputs have uncommitted changes or change while it runs, or if a variable narrows it or
# replaces its programs. A step with a ~PATTERN selects its modules by a text search, which can miss a relevant change.

record=tests/runner/long.tsv

# Fails, and prints the reason, if the runner cannot find any step's inputs here.
can_find_inputs() {
  if [[ ! -e .git ]] || ! git rev-parse --quiet --verify HEAD >/dev/null 2>&1; then
    echo 'this is not a Git checkout' && return 1
  fi
  { has cargo && has jq; } || { echo 'the runner needs cargo and jq to find the inputs' && return 1; }
}

# Fails if the table has a wrong input for one of the long steps among these.
check_inputs() { # STEP…
  local step
  can_find_inputs >/dev/null || return 0
  for step; do ! is_long "$step" || input_files "$step" >/dev/null || return; done
}

# Prints the digest of a step's inputs. If they are not those of HEAD, it prints the reason and fails.
# The status is 2 if the table has a wrong input.
digest_of() { # STEP
  local files changed definition
  can_find_inputs || return
  files=$(input_files "$1") || { echo 'its inputs cannot be found' && return 2; }
  changed=$(git -c core.quotePath=false --no-optional-locks status --porcelain --no-renames --untracked-files=all) ||
    { echo 'git status fails' && return 1; }
  changed=$(cut -c4- <<<"$changed" | tr -d '"' | grep -xFf <(echo "$files"))
  [[ -z $changed ]] || { echo "its inputs have uncommitted changes, such as ${changed%%$'\n'*}" && return 1; }
  definition=$(definition_of "$1" <<<"${loaded_steps:?}")
  [[ $definition == "$(git show HEAD:tests/run | definition_of "$1")" ]] ||
    { echo 'its definition in tests/run is not the committed one' && return 1; }
  {
    echo "$definition"
    git -c core.quotePath=false ls-tree -r HEAD |
      awk -F '\t' 'NR == FNR { files[$0]; next } $2 in files' <(echo "$files") -
  } | sha256sum | cut -c1-16
}

# Prints a digest of the input files' names and modification times. Unlike a comparison of the contents, it also reveals
# a change that was undone.
stamp_of() { input_files "$1" | xargs -rd '\n' stat -c '%n %a %s %y' 2>&1 | sha256sum; } # STEP

row_of() { awk -F '\t' -v step="$1" 'NR > 1 && $1 == step' "$record" 2>/dev/null; } # STEP

# Prints the state of a step, and returns whether the step has passed with its present inputs.
# The status is 2 if the table has a wrong input.
state_of() { # STEP
  local date commit recorded seconds checks rerun present status=0
  present=$(digest_of "$1") || status=$?
  ((status != 2)) || { echo "$present" && return 2; }
  IFS=$'\t' read -r _ date commit recorded seconds checks rerun < <(row_of "$1") ||
    { echo 'has never passed' && return 1; }
  local last="passed at $commit on $date"
  if ((status != 0)); then
    echo "$last, but $present"
  elif [[ $present != "$recorded" ]]; then
    echo "$last, but its inputs have changed"
  elif [[ $rerun == failed ]]; then
    echo "$last, but failed later with the same inputs"
  else
    echo "$last ($checks checks, $seconds s)"
    return 0
  fi
  return 1
}

# Replaces a step's row. Steps may end at the same time, and an interruption must not leave half a table.
write_row() ( # STEP DATE COMMIT DIGEST SECONDS CHECKS RERUN
  IFS=$'\t'
  exec 9<"${record%/*}" && flock 9 || exit
  {
    printf 'step\tdate\tcommit\tinputs\tseconds\tchecks\trerun\n'
    {
      [[ ! -e $record ]] || awk -F '\t' -v step="$1" 'NR > 1 && $1 != step' "$record"
      echo "$*"
    } | LC_ALL=C sort
  } >"$record.new" && mv "$record.new" "$record"
)

record_pass() { # STEP COMMIT DIGEST SECONDS CHECKS
  write_row "$1" "$(date --utc +%F)" "${@:2}" -
}

# A failure makes a step outstanding again. The row keeps the last passing commit.
record_failure() { # STEP DIGEST
  local row
  IFS=$'\t' read -ra row < <(row_of "$1") || return 0
  [[ ${row[3]} != "$2" ]] || write_row "${row[@]:0:6}" failed
}
