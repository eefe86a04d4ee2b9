# shellcheck shell=bash
# Lets a fresh clone reuse what the previous run has built in a shared target directory.
#
# Cargo rebuilds whatever is older than its sources, and every file of a clone is new. A run therefore ends by recording
# the Git hash and the modification time of each file and directory. The next run gives the same times to the same
# contents, so that Cargo sees what it would see after a `git checkout` in the previous clone.

# Prints "HASH PATH" for each file and directory. It fails if the working tree differs from its commit.
committed_contents() {
  [[ -e .git && -z $(git status --porcelain) ]] && git -c core.quotePath=false ls-tree -r -t HEAD | cut -d ' ' -f 3-
}

# Writes the path of this clone, and then the lines "TIME HASH PATH".
record_builds() { # TARGET
  local contents times
  contents=$(committed_contents) && times=$(cut -f 2 <<<"$contents" | xargs -d '\n' stat -c %.9Y) || return 0
  { pwd -P && paste <(echo "$times") <(echo "$contents"); } >"$1/built-from.tsv"
}

reuse_builds() { # TARGET
  local built=$1/built-from.tsv contents clone time path
  [[ -e $built ]] && contents=$(committed_contents) || return 0
  # A later build may have had other sources.
  [[ -z $(find "$1" -path '*/.fingerprint/*' -type f -newer "$built" -print -quit) ]] || return 0
  read -r clone <"$built"
  [[ $clone == "$(pwd -P)" ]] || forget_builds_with "$clone" "$1"
  awk -F '\t' 'NR == FNR { times[$2 FS $3] = "@" $1; next } { print ($0 in times ? times[$0] : "now"), $2 }' \
    "$built" - <<<"$contents" | while read -r time path; do touch -h -d "$time" -- "$path"; done
}

# Makes Cargo rebuild what contains the path of another clone. It does not track CARGO_MANIFEST_DIR itself.
forget_builds_with() { # CLONE TARGET
  local file unit
  find "$2" -regex '.*/\(deps\|examples\|build/[^/]*\)/[^/]*-[0-9a-f]+\.d' -exec grep -lF -e "$1" {} + |
    while read -r file; do
      unit=${file##*-}
      rm -rf "${file%/*}"/{..,../..}/.fingerprint/*-"${unit%.d}"
    done
}
