# shellcheck shell=bash
# Finds the files and the definition on which the result of a step depends. tests/run describes the kinds of inputs.

# Prints the matching files of the working tree and of HEAD, so that a deleted file counts as a change.
files_at() { # PATHSPEC…
  git -c core.quotePath=false ls-files --cached --others --exclude-standard --with-tree=HEAD -- "$@"
}

# Prints "USE DIRECTORY" for every package. USE is `tests` or `code` if the inputs lead to it, and otherwise `none`.
# The packages lockstep-features* only unify Cargo features, and would connect packages that share no code.
package_directories() { # @PACKAGE[+tests]…
  local workspace
  for workspace in ${workspaces:?}; do
    cargo metadata --no-deps --offline --format-version 1 --manifest-path "$workspace/Cargo.toml" || exit
  done | jq --raw-output --slurp --arg root "$(pwd -P)/" '
    INDEX(.[].packages[]; .name) as $packages
    | def dependencies: ($packages[.] // error("there is no package \(.)")).dependencies[]
        | select(.path and (.name | startswith("lockstep-features") | not));
      def closure: (. + [.[] | dependencies | select(.kind != "dev").name] | unique) as $more
        | if $more == . then . else $more | closure end;
    [$ARGS.positional[][1:]] as $named
    | [$named[] | select(endswith("+tests")) | rtrimstr("+tests")] as $tested
    | ([($named[] | rtrimstr("+tests")), ($tested[] | dependencies.name)] | closure) as $used
    | $packages[]
    | (if .name | IN($tested[]) then "tests" elif .name | IN($used[]) then "code" else "none" end)
      + " " + (.manifest_path | ltrimstr($root) | rtrimstr("/Cargo.toml"))' --args "$@"
}

# Directories nest, so a file belongs to the innermost package. A Go, Python or npm project directly inside of a
# package, such as client/go, is not part of it.
package_files() { # @PACKAGE[+tests]…
  local directories
  directories=$(package_directories "$@") || return
  files_at . | DIRECTORIES=$directories awk '
    function parent(path) { sub(/\/?[^\/]*$/, "", path); return path }
    BEGIN { for (i = split(ENVIRON["DIRECTORIES"], words); i > 0; i -= 2) use[words[i]] = words[i - 1] }
    /\/(go\.mod|package\.json|pyproject\.toml)$/ { foreign[parent($0)] }
    !/\.md$/ { files[$0] }
    END {
      for (file in files) {
        for (owner = file; owner != "" && !(owner in use); owner = parent(owner)) child = owner
        if (owner == "" || use[owner] == "none" || child in foreign) continue
        if (use[owner] == "tests" || child !~ /\/(tests|testscripts)$/) print file
      }
    }'
}

# Searches the Rust files among those on the standard input. Deleted files and a search without a match are normal.
search_rust() { grep '\.rs$' | xargs -rd '\n' grep --no-messages "$@" || true; } # GREP-ARGUMENT…

# Prints the files and all that they embed with `include_str!`, `include_bytes!` or `#[path]`, except documentation.
with_embedded() { # FILES
  local paths more
  paths=$(search_rust -HoE '(doc = )?(include(_str|_bytes)?!\(|#\[path = )"[^"]+' <<<"$1" |
    sed -E '/:doc = /d; s|[^/]*:.*"||; s|/mod\.rs$||' | xargs -rd '\n' realpath -ms --relative-to=. | sort -u)
  # shellcheck disable=SC2086 # Source paths are single words.
  more=$({ echo "$1" && { [[ -z $paths ]] || files_at $paths; }; } | sort -u) || return
  if [[ $more == "$1" ]]; then echo "$1"; else with_embedded "$more"; fi
}

listed_files() { # PATH
  files_at "$1" | if [[ $1 == *.md ]]; then grep .; else grep -v '\.md$'; fi
}

# Prints the input files of a step. It fails if an input matches nothing, because the step would miss its changes.
input_files() ( # STEP
  set -f
  local inputs input files='' found packages=() patterns=()
  refuse() { echo "error: $1; correct the table in tests/run" >&2 && exit 1; }
  inputs=$(inputs_of "$1")
  [[ -n $inputs ]] || refuse "the step $1 has no inputs"
  for input in ${common_inputs:?} $inputs; do
    case $input in
    @*) packages+=("$input") ;;
    '~'*) patterns+=(-e "${input:1}") ;;
    *) files+=$(listed_files "$input")$'\n' || refuse "the input $input of the step $1 matches no file" ;;
    esac
  done
  if ((${#packages[@]} > 0)); then
    found=$(package_files "${packages[@]}" | sort -u) || refuse "cannot find the packages of the step $1"
    if ((${#patterns[@]} > 0)); then
      files+=$(grep -E '/(Cargo\.toml|build\.rs)$' <<<"$found" && search_rust -lE "${patterns[@]}" <<<"$found")
    else
      files+=$(with_embedded "$found") || exit
    fi
  fi
  grep . <<<"$files" | sort -u
)

# Reads a version of tests/run, and prints the step's function, set_up, and the functions there that they mention. The
# step's row matters only through its input files.
definition_of() { # STEP
  awk -v step="step_$1" '
    function visit(name, words, count, i) {
      if (!(name in bodies) || seen[name]++) return
      printf "%s", bodies[name]
      count = split(bodies[name], words, /[^a-z0-9_-]+/)
      for (i = 1; i <= count; i++) visit(words[i])
    }
    /^ *(#|$)/ { next }
    /^[^ })]/ { current = /^[a-z0-9_-]+\(\) / ? substr($0, 1, index($0, "(") - 1) : "" }
    current != "" { bodies[current] = bodies[current] $0 "\n" }
    END { visit(step); visit("set_up") }'
}
