# shellcheck shell=bash
# What steps need from the machine. Each function lacks_NAME prints one line for each thing that is missing, and nothing
# if the machine has it or the steps can install it. The checks must work in bash 3.2, so that macOS gets an answer too.

has() { command -v "$1" >/dev/null; }

is_root() { [[ $(id -u) == 0 ]]; }

is_cached() { compgen -G "${XDG_CACHE_HOME:-$HOME/.cache}/lockstep/$1" >/dev/null; } # PATTERN

is_at_least() { # MAJOR MINOR TEXT-WITH-A-VERSION
  [[ $3 =~ ([0-9]+)\.([0-9]+) ]] && ((BASH_REMATCH[1] > $1 || (BASH_REMATCH[1] == $1 && BASH_REMATCH[2] >= $2)))
}

program() { has "$1" || echo "$1: install the package $2"; } # PROGRAM DEBIAN-PACKAGE

# The steps install these programs themselves if they can.
installed_by_root() { { is_root && has apt-get; } || program "$@"; } # PROGRAM DEBIAN-PACKAGE

# The steps unpack these programs into the cache. Without root, that needs apt's package lists.
unpacked() { # PROGRAM
  has "$1" || is_cached "packages/$1/usr/bin/$1" || { is_root && has apt-get; } ||
    { has apt-get && apt-cache show "$1" >/dev/null 2>&1; } ||
    echo "$1: install it, or run apt-get update as root so that the tests can download it"
}

rust_target() { # TRIPLE
  has rustup || has micromamba || [[ -d $(rustc --print target-libdir --target "$1" 2>/dev/null) ]] ||
    echo "Rust's standard library for $1: install rustup or micromamba"
}

lacks_linux() { [[ $(uname -s) == Linux ]] || echo "Linux: the tests do not run on $(uname -s)"; }

lacks_root() { is_root || echo 'root: the tests create network namespaces, cgroups and disks'; }

# tests/cluster uses kind if Docker answers. Otherwise it runs the nodes, or an engine for them, on this machine.
lacks_cluster() {
  [[ -n $(lacks_nodes) ]] || return 0
  { [[ ${LOCKSTEP_CLUSTER_PROVIDER-} != local ]] && has docker && timeout 20 docker info >/dev/null 2>&1; } ||
    lacks_nodes
}

lacks_nodes() {
  lacks_root
  has apt-get || has containerd || echo 'apt: the cluster installs containerd and its network tools with it'
}

lacks_disks() {
  lacks_root
  ! is_root || losetup --find >/dev/null 2>&1 || echo 'loop devices: the tests cut the power of their own disks'
  installed_by_root mkfs.ext4 e2fsprogs
  lacks_ip
}

lacks_ip() { installed_by_root ip iproute2; }

lacks_rust() {
  has cargo || echo 'cargo: install Rust from https://rustup.rs'
  program cc build-essential
}

lacks_linters() {
  ! has cargo || has rustup || { has cargo-fmt && has cargo-clippy; } ||
    echo 'rustfmt and clippy: install them or rustup'
}

lacks_wasm() { rust_target wasm32-unknown-unknown; }

lacks_darwin() { rust_target aarch64-apple-darwin; }

# etcd needs Go 1.26. Go 1.25 builds the other programs, and downloads a newer toolchain unless that is turned off.
lacks_go() {
  local version
  version=$(go env GOVERSION 2>/dev/null)
  is_at_least 1 26 "$version" || { is_at_least 1 25 "$version" && [[ $(go env GOTOOLCHAIN) == *auto ]]; } ||
    echo "Go 1.26 or newer${version:+ (found $version)}: install it from https://go.dev/dl"
}

lacks_node() {
  local version
  version=$(node --version 2>/dev/null)
  is_at_least 20 0 "$version" ||
    echo "Node.js 20 or newer${version:+ (found $version)}: install it from https://nodejs.org"
  installed_by_root npm npm
}

lacks_python() {
  local version
  version=$(python3 --version 2>/dev/null)
  is_at_least 3 10 "$version" || echo "Python 3.10 or newer${version:+ (found $version)}: install the package python3"
}

lacks_pip() { installed_by_root pip3 python3-pip; }

lacks_venv() {
  python3 -c 'import ensurepip, venv' &>/dev/null || echo "Python's module venv: install the package python3-venv"
}

lacks_userns() {
  unshare --user --map-root-user --mount true 2>/dev/null ||
    echo 'user namespaces: allow "unshare --user --map-root-user --mount true" for this user'
}

lacks_git() { program git git; }

lacks_history() {
  [[ -e .git && $(git rev-parse --is-shallow-repository 2>/dev/null) == false ]] ||
    echo 'the full Git history: use a clone, and run git fetch --unshallow if it is shallow'
}

lacks_java() {
  installed_by_root javac default-jdk-headless
  installed_by_root mvn maven
}

lacks_micromamba() { has micromamba || echo 'micromamba: see https://mamba.readthedocs.io'; }

lacks_seaweedfs() {
  is_cached 'seaweedfs-*/complete' || lacks_micromamba
  program curl curl
}

lacks_registry() { unpacked docker-registry; }

lacks_shellcheck() { unpacked shellcheck; }

lacks_valgrind() { installed_by_root valgrind valgrind; }

lacks_faketime() { installed_by_root faketime faketime; }

lacks_chromium() { installed_by_root chromium chromium; }

lacks_jq() { installed_by_root jq jq; }

lacks_pgrep() { program pgrep procps; }

lacks_openssl() { program openssl openssl; }

lacks_cxx() { program c++ build-essential; }

# Prints everything that the steps need and this machine lacks. tests/run defines needs_of.
missing_for() { # STEP…
  local step need
  for need in linux $(for step; do needs_of "$step"; done | tr ' ' '\n' | sort -u); do
    "lacks_$need"
  done | awk '!seen[$0]++'
}
