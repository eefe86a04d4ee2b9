# shellcheck shell=bash
# What Debian has ready-made, installed when it is missing.

# One line each: what has to be there, and the package that brings it.
required() {
  cat <<'END'
containerd containerd
ctr containerd
runc runc
/usr/lib/cni/ptp containernetworking-plugins
/usr/lib/cni/host-local containernetworking-plugins
/usr/lib/cni/portmap containernetworking-plugins
nft nftables
iptables iptables
conntrack conntrack
ip iproute2
openssl openssl
curl curl
unshare util-linux
nsenter util-linux
setsid util-linux
flock util-linux
mount mount
hostname hostname
find findutils
awk mawk
END
}

missing_packages() {
  local what package
  while read -r what package; do
    command -v "$what" >/dev/null || echo "$package"
  done < <(required)
  static_busybox >/dev/null || echo busybox-static
}

# The busybox of the package `busybox` needs libraries that no image here has.
static_busybox() {
  local path
  path=$(command -v busybox) || return 1
  ! ldd "$path" >/dev/null 2>&1 || return 1
  echo "$path"
}

# A program out of a Debian package that is not installed, for that would start its services: prints where it is.
unpacked_program() { # PACKAGE PROGRAM [FOLDER]
  local dir="$cache/packages/$1" program=usr/${3:-bin}/$2 tmp
  download() { apt-get -o APT::Sandbox::User=root download -qq "$1"; }
  if [[ ! -x $dir/$program ]]; then
    command -v dpkg >/dev/null && command -v apt-get >/dev/null || return 1
    mkdir -p "$cache/packages"
    tmp=$(mktemp -d "$cache/packages/.$1-XXXXXX")
    # Whoever comes second finds the folder there and keeps it.
    (cd "$tmp" && { download "$1" || { apt-get update -qq && download "$1"; }; } &&
      dpkg --extract ./*.deb root && { mv -T root "$dir" || [[ -x $dir/$program ]]; }) >&2 || { rm -rf "$tmp"; return 1; }
    rm -rf "$tmp"
  fi
  echo "$dir/$program"
}

apt_install() { # PACKAGE…
  DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=300 \
    install --yes -qq --no-install-recommends "$@" >/dev/null
}

install_packages() { # [PACKAGE…]: these, or else all that are missing
  local packages=("$@")
  (($#)) || mapfile -t packages < <(missing_packages | sort -u)
  ((${#packages[@]})) || return 0
  command -v apt-get >/dev/null || die "missing here: ${packages[*]} (names of Debian packages): install them"
  [[ $EUID -eq 0 ]] || die "missing here: ${packages[*]}: install them, or run this as root"
  log "installing ${packages[*]}"
  # The package lists are fetched only when those at hand do not do.
  if ! apt_install "${packages[@]}"; then
    apt-get -o DPkg::Lock::Timeout=300 update -qq || die "apt-get update failed: see above"
    apt_install "${packages[@]}" || die "cannot install ${packages[*]}: see above"
  fi
  (($# == 0)) || return 0
  mapfile -t packages < <(missing_packages | sort -u)
  ((${#packages[@]} == 0)) || die "still missing after the installation: ${packages[*]}"
}

# Prints the path of an archive with a minimal Debian system and these packages. The first call needs root.
debian_root() { # PACKAGE…
  local archive tmp
  archive=$cache/packages/debian-$(sha256sum <<<"$*" | cut -c1-12).tar
  echo "$archive"
  [[ ! -e $archive ]] || return 0
  command -v debootstrap >/dev/null || install_packages debootstrap
  log "creating a Debian system with $* (once; a few minutes)"
  mkdir -p "$cache/packages"
  tmp=$(mktemp -d "$cache/packages/.debian-XXXXXX")
  # debootstrap mounts /proc and /sys in the new system. In a namespace, an interrupted run leaves no such mount.
  unshare --mount --pid --fork debootstrap --variant minbase --include "$(IFS=, && echo "$*")" bookworm "$tmp/root" \
    >"$tmp/log" 2>&1 ||
    { tail "$tmp/log" >&2 && rm -rf --one-file-system "$tmp" && die "debootstrap failed: see above"; }
  tar --create --file "$tmp/root.tar" --directory "$tmp/root" --exclude './var/cache/apt/*' \
    --exclude './var/lib/apt/lists/*' --exclude './usr/share/doc/*' --exclude './usr/share/locale/*' . &&
    mv "$tmp/root.tar" "$archive"
  rm -rf --one-file-system "$tmp"
  [[ -e $archive ]]
}
