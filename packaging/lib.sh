# shellcheck shell=bash
# Functions that the packaging scripts share. They must work in bash 3.2 and with BSD tools, which macOS has.

image_programs=(lockstep lockstep-operator)

die() { # MESSAGE…
  printf '%s: %s\n' "${0##*/}" "$*" >&2
  exit 1
}

release_version() { # REPOSITORY
  sed -n 's/^version = "\(.*\)"$/\1/p' "$1/Cargo.toml"
}

# Prints the system and the architecture as Go and Docker name them, such as linux-amd64.
host_platform() {
  echo "$(uname -s | tr '[:upper:]' '[:lower:]')-$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')"
}

checksum() { # FILE…
  if command -v sha256sum >/dev/null; then sha256sum "$@"; else shasum -a 256 "$@"; fi
}

archive() { # FILE PARENT DIRECTORY
  local owner=(--uid 0 --gid 0)
  [[ $(tar --version) != *GNU* ]] || owner=(--owner 0 --group 0)
  # COPYFILE_DISABLE keeps macOS from adding its metadata files.
  COPYFILE_DISABLE=1 tar -czf "$1" --numeric-owner "${owner[@]}" -C "$2" "$3"
}

# Before 2.34, glibc loads its DNS resolver from a shared library even in a static program. The image has no libraries,
# so its replicas would never find each other.
require_static_resolver() {
  local version
  [[ $(uname -s) == Linux ]] || die "the image needs Linux programs; on this system, run: docker build ."
  # Other C libraries, such as musl, do not know this variable.
  version=$(getconf GNU_LIBC_VERSION 2>/dev/null) || return 0
  if [[ $version =~ ^glibc\ 2\.([0-9]+) ]] && ((BASH_REMATCH[1] < 34)); then
    die "static programs cannot resolve names with $version; use glibc 2.34 or newer, or run: docker build ."
  fi
}

is_static() { [[ $(ldd "$1" 2>/dev/null) != *'=>'* ]]; } # PROGRAM

stage_static_program() { # PROGRAM ROOT PATH
  is_static "$1" || die "$1 is not static, and the image has no libraries"
  install -m 755 "$1" "$2$3"
}

# Creates the image's file system from built programs. Tests name a function in place of stage_static_program.
stage_image() { # PROGRAMS ROOT [FUNCTION]
  local root=$2 program
  install -d -m 755 "$root" "$root/bin" "$root/etc" "$root/etc/ssl" "$root/etc/ssl/certs"
  install -d -m 1777 "$root/tmp"
  for program in "${image_programs[@]}"; do
    "${3:-stage_static_program}" "$1/$program" "$root" "/bin/$program"
  done
  # The CLI contains the replica, and runs it under this name.
  ln -sfn lockstep "$root/bin/lockstep-replica"
  printf 'root:x:0:0:root:/:/bin/false\nnonroot:x:65532:65532:nonroot:/:/bin/false\n' >"$root/etc/passwd"
  printf 'root:x:0:\nnonroot:x:65532:\n' >"$root/etc/group"
  certificate_authorities >"$root/etc/ssl/certs/ca-certificates.crt"
  chmod 644 "$root"/etc/{passwd,group,ssl/certs/ca-certificates.crt}
}

# Prints the authorities with which the operator verifies OCI registries. Mozilla's list is preferred to the system's
# bundle, which also has the private authorities of the machine that builds the image.
certificate_authorities() {
  local files=(/usr/share/ca-certificates/mozilla/*.crt)
  [[ -e ${files[0]} ]] || files=(/etc/ssl/certs/ca-certificates.crt)
  [[ -e ${files[0]} ]] || files=(/etc/pki/tls/certs/ca-bundle.crt)
  [[ -e ${files[0]} ]] || die "found no CA certificates for the image; install the package ca-certificates"
  printf '%s\0' "${files[@]}" | LC_ALL=C sort -z | xargs -0 awk 1
}

# Prints the pinned node image of a kind configuration.
node_image() { # FILE
  awk '$1 == "image:" { print $NF; exit }' "$1"
}

# Returns whether Docker's kernel allows the inotify instances that kind recommends for several nodes. With fewer, pods
# fail with "too many open files". Docker may run in a virtual machine, so a container reads the limit.
inotify_suffices() { # IMAGE
  local limit
  limit=$(docker run --rm --entrypoint cat "$1" /proc/sys/fs/inotify/max_user_instances) ||
    die "Docker cannot run the node image $1"
  ((limit >= 512))
}

# shellcheck disable=SC2034 # The callers of inotify_suffices print it.
raise_inotify='sudo sysctl fs.inotify.max_user_instances=512 fs.inotify.max_user_watches=524288'
