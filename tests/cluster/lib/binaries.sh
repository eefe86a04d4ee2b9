# shellcheck shell=bash
# The programs that are built from Go modules, and their cache. A program's
# folder is named after its version and a hash of all that it is built from,
# so what is there is right, and another version never takes its place.

programs=(etcd kube-{apiserver,controller-manager,proxy,scheduler} kubectl kubelet coredns local-path-provisioner helm)

# Prints the path of a program for the cluster. Only those without a recent build on conda-forge are compiled.
cluster_program() { # PROGRAM
  if [[ -n ${LOCKSTEP_KUBERNETES_VERSION-} && ($1 == kube* || $1 == etcd) ]]; then
    # This one program acts as the component by whose name it is called.
    build_program kubernetes
    return
  fi
  case $1 in
    kube* | helm | kind) "$here/../../packaging/tool" "$1" ;;
    etcd) here=$here/../bench build_program etcd ;;
    *) build_program "$1" ;;
  esac
}

program_version() { # PROGRAM: the version of what it is
  local module
  case $1 in
    kubernetes) module=k8s.io/kubernetes ;;
    coredns) module=github.com/coredns/coredns ;;
    local-path-provisioner) module=github.com/rancher/local-path-provisioner ;;
    cert-manager) module=github.com/cert-manager/cert-manager ;;
    etcd) module=go.etcd.io/etcd/server/v3 ;; # of tests/bench
    etcdctl | etcdutl) module=go.etcd.io/etcd/$1/v3 ;; # of tests/bench
    etcd-benchmark) module=go.etcd.io/etcd/v3 ;; # of tests/bench
    cometbft) module=github.com/cometbft/cometbft ;; # of tests/bench
    porcupine) module=github.com/anishathalye/porcupine ;; # of tests/torture
    *) echo v1 && return ;; # our own
  esac
  awk -v module="$module" '$1 == "require" { sub(/^require /, "") }
    $1 == module { print $2; exit }' "$here/go/$1/go.mod"
}

program_package() { # PROGRAM
  case $1 in
    local-path-provisioner) echo github.com/rancher/local-path-provisioner ;;
    etcd) echo go.etcd.io/etcd/server/v3 ;;
    etcdctl | etcdutl) echo "go.etcd.io/etcd/$1/v3" ;;
    etcd-benchmark) echo go.etcd.io/etcd/v3/tools/benchmark ;;
    *) echo . ;;
  esac
}

program_ldflags() { # PROGRAM
  local version flags='-s -w' package
  version=$(program_version "$1")
  case $1 in
    kubernetes)
      # Without these, nodes and kubectl would call themselves v0.0.0-master.
      for package in k8s.io/component-base/version k8s.io/client-go/pkg/version; do
        flags+=" -X $package.gitVersion=$version -X $package.gitCommit=$version"
        flags+=" -X $package.gitTreeState=clean"
        flags+=" -X $package.gitMajor=1 -X $package.gitMinor=$(cut -d. -f2 <<<"$version")"
      done
      ;;
  esac
  echo "$flags"
}

program_dir() { # PROGRAM
  local hash
  hash=$({
    program_ldflags "$1"
    uname -m
    cd "$here/go/$1" && find . -type f \( -name '*.go' -o -name 'go.*' \) ! -name '*_test.go' -print0 | sort -z | xargs -0 sha256sum
  } | sha256sum)
  echo "$cache/cluster-bin/$1-$(program_version "$1")-${hash:0:12}"
}

build_program() { # PROGRAM: prints where it is, after building it if need be
  local name=$1 here=$here dir tmp
  if [[ $name == kubernetes ]]; then here=$(kubernetes_source) || exit; fi
  dir=$(program_dir "$name")
  echo "$dir/$name"
  [[ -x $dir/$name ]] && return
  require_go
  mkdir -p "$cache/cluster-bin"
  (
    exec 8>>"$dir.lock"
    flock 8 # two runs must not build the same thing at once
    [[ -x $dir/$name ]] && exit
    case $name in
      kubernetes | cert-manager) log "building $name $(program_version "$name") (once; several minutes)" ;;
      pause | image) log "building $name" ;;
      *) log "building $name $(program_version "$name") (once; about a minute)" ;;
    esac
    tmp=$(mktemp -d "$cache/cluster-bin/.$name-XXXXXX")
    trap 'rm -rf "$tmp"' EXIT
    # -mod=readonly and go.sum make the build reproducible; no cgo makes the
    # program static, and so usable in an image.
    cd "$here/go/$name" || exit
    # Kubernetes' client is most of these two programs, and they hardly run it.
    local quick=()
    [[ $name != @(coredns|local-path-provisioner) ]] || quick=('-gcflags=k8s.io/...=-N -l -dwarf=false')
    # GOGC and -dwarf=false shorten the build and leave the generated code as it is.
    GOGC=400 GOWORK=off CGO_ENABLED=0 go build -mod=readonly -trimpath -buildvcs=false -gcflags=all=-dwarf=false \
      "${quick[@]}" -ldflags "$(program_ldflags "$name")" -o "$tmp/$name" "$(program_package "$name")" >&2 8>&-
    chmod 755 "$tmp"
    rm -rf "$dir"
    mv -T "$tmp" "$dir"
    rm -f "$dir.lock"
    log "built $name"
  )
}

require_go() {
  local version
  version=$(go env GOVERSION 2>/dev/null) || die "go is missing, and some programs are to be built: install Go 1.25 or newer"
  [[ $version =~ ^go1\.(2[5-9]|[3-9][0-9]) ]] ||
    die "$version is too old to build the tests' programs: install Go 1.25 or newer"
}

# A folder with the programs under the names that they are called by.
link_programs() { # DIR PROGRAM…
  local dir=$1 name path
  shift
  mkdir -p "$dir"
  for name in "$@"; do
    path=$(cluster_program "$name")
    ln -sfn "$path" "$dir/$name"
  done
}
