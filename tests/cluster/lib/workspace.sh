# shellcheck shell=bash
# Lockstep's own programs as the image has them: static, and in release unless told otherwise.

# Builds the image's programs and any further packages, and prints their folder. The image's packages are always selected,
# because another selection would change the features of shared dependencies and build them again. The caller sets
# $repository and $target.
build_workspace() { # [PROFILE [PACKAGE…]]
  local profile=${1:-release} packages=(lockstep lockstep-kubectl lockstep-operator lockstep-replica "${@:2}") triple folder
  command -v cargo >/dev/null || { echo "cargo is missing: install Rust" >&2 && return 1; }
  # A target that is named keeps the flags from build scripts and macros, which cannot be static.
  triple=$(rustc -vV | sed -n 's/^host: //p') || return
  RUSTFLAGS="${RUSTFLAGS:-} -C target-feature=+crt-static" CARGO_TARGET_DIR=$target \
    cargo build --locked --manifest-path "$repository/Cargo.toml" --target "$triple" --profile "$profile" \
    "${packages[@]/#/--package=}" --bins >&2 || return
  [[ $profile != dev ]] || folder=debug # the one that is not named after its profile
  echo "$target/$triple/${folder:-$profile}"
}
