# shellcheck shell=bash
# Derives a step's numbers of passed and failed checks from its log.

# Prints the sum of the figures before a word, as in "7 passed".
sum_of() { # WORD LOG
  grep -aEo "[0-9]+ $1" "$2" | awk '{ n += $1 } END { print n + 0 }'
}

# Returns whether the log shows a selection without tests. The tests of one program must not hide an empty selection in
# another, so single result lines count as well as the sum. A Cargo target without any tests is normal.
selected_nothing() { # LOG
  grep -aqE '^test result: ok\. 0 passed;.* [1-9][0-9]* filtered out|^([a-z0-9-]+: )?0 passed, 0 failed' "$1" ||
    { grep -aqE '[0-9]+ passed' "$1" && [[ $(sum_of passed "$1") == 0 ]]; }
}

# Prints "PASSED FAILED". A step that reports no counts, such as a linter, is one check.
count_checks() { # LOG EXIT-STATUS
  local passed failed
  passed=$(sum_of passed "$1") failed=$(sum_of failed "$1")
  if (($2 != 0 || failed > 0)); then
    echo "$passed $((failed > 0 ? failed : 1))"
  elif selected_nothing "$1"; then
    echo 'error: a selection of this step matches no test' >>"$1"
    echo "$passed 1"
  else
    echo "$((passed > 0 ? passed : 1)) 0"
  fi
}
