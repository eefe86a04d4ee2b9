# shellcheck shell=bash
# The record of the long suite: one row for each step, with the last commit at which it passed.
#
# A row holds for a working tree whose sources equal those of the row's commit. The sources are all files that Git does
# not ignore, except those into which test runs write their results. Other Markdown files are sources, because tests
# execute their examples.

record=docs/tallies/long.tsv
sources=(. ':!docs/tallies' ':!docs/internals/testing.md')

# Prints the sources that differ from a commit. It fails if this clone does not have the commit.
changed_since() { # COMMIT
  git rev-parse --quiet --verify "$1^{commit}" >/dev/null 2>&1 &&
    git diff --name-only "$1" -- "${sources[@]}" &&
    git ls-files --others --exclude-standard -- "${sources[@]}"
}

same_sources() { # COMMIT
  local changed
  changed=$(changed_since "$1") && [[ -z $changed ]]
}

# Prints a digest of the files' names and modification times. Unlike a comparison of the contents, it also reveals a
# change that was undone.
stamp_of() { # PATHSPEC…
  { git ls-files -z --cached --others --exclude-standard -- "$@" | sort -zu | xargs -0r stat -c '%n %s %y'; } 2>&1 |
    sha256sum
}

sources_stamp() { stamp_of "${sources[@]}"; }

row_of() { awk -F '\t' -v step="$1" 'NR > 1 && $1 == step' "$record" 2>/dev/null; } # STEP

# Prints the state of a step, and returns whether the step has passed with the present sources.
state_of() { # STEP
  local date commit seconds checks rerun changed
  IFS=$'\t' read -r _ date commit seconds checks rerun < <(row_of "$1") || { echo 'has never passed' && return 1; }
  local last="passed at $commit on $date"
  if ! changed=$(changed_since "$commit"); then
    echo "$last, but this clone lacks that commit"
  elif [[ -n $changed ]]; then
    echo "$last, but the sources have changed"
  elif [[ $rerun == failed ]]; then
    echo "$last, but failed later with the same sources"
  else
    echo "$last ($checks checks, $seconds s)"
    return 0
  fi
  return 1
}

# Replaces a step's row. Steps may end at the same time, and an interruption must not leave half a table.
write_row() ( # STEP DATE COMMIT SECONDS CHECKS RERUN
  IFS=$'\t'
  mkdir -p "${record%/*}" && exec 9<"${record%/*}" && flock 9 || exit
  {
    printf 'step\tdate\tcommit\tseconds\tchecks\trerun\n'
    {
      [[ ! -e $record ]] || awk -F '\t' -v step="$1" 'NR > 1 && $1 != step' "$record"
      echo "$*"
    } | LC_ALL=C sort
  } >"$record.new" && mv "$record.new" "$record"
)

# Prints the commit that a step tests if it starts now. If there is none, it prints the reason and fails.
commit_under_test() {
  local commit changed
  if [[ ! -e .git ]] || ! commit=$(git rev-parse --quiet --verify --short=12 HEAD) ||
    ! changed=$(changed_since "$commit"); then
    echo 'this is not a Git checkout'
  elif [[ -n $changed ]]; then
    echo "the sources have uncommitted changes, such as ${changed%%$'\n'*}"
  else
    echo "$commit"
    return 0
  fi
  return 1
}

record_pass() { # STEP COMMIT SECONDS CHECKS
  write_row "$1" "$(date --utc +%F)" "${@:2}" -
}

# A failure makes a step outstanding again. The row keeps the last passing commit.
record_failure() { # STEP
  local row
  IFS=$'\t' read -ra row < <(row_of "$1") || return 0
  ! same_sources "${row[2]}" || write_row "${row[@]:0:5}" failed
}
