# shellcheck shell=bash
# Reads the table of steps, which tests/run defines and describes.

rows() { awk '/\|/ && !/^#/ { gsub(/ *\| */, "|"); print }' <<<"${table:?}"; }

cell() { rows | awk -F '|' -v step="$1" -v column="$2" '$1 == step { print $column }'; } # STEP COLUMN

suite_of() { cell "$1" 2; }

job_of() { cell "$1" 3; }

shown_of() { cell "$1" 4; }

needs_of() { cell "$1" 5; }

inputs_of() { cell "$1" 6; }

is_long() { [[ $(suite_of "$1") == long ]]; }

# Prints the steps of a suite, and fails if there is no such suite.
steps_of() { # SUITE
  rows | awk -F '|' -v suite="$1" '$2 == suite || (suite == "all" && $2 == "fast") { print $1 }' | grep .
}
