# shellcheck shell=bash
# Builds the Kubernetes of $LOCKSTEP_KUBERNETES_VERSION from source, because conda-forge has only some versions.

# Prints the directory whose go/kubernetes is the module to build. It generates the module in the cache.
kubernetes_source() {
  local version=v${LOCKSTEP_KUBERNETES_VERSION#v} dir tmp
  [[ $version =~ ^v1\.[3-9][0-9]\.[0-9]+$ ]] ||
    die "LOCKSTEP_KUBERNETES_VERSION=$LOCKSTEP_KUBERNETES_VERSION is not a version from 1.30 on, such as 1.30.4"
  dir=$cache/cluster-src/$version-$(cat "$here/go/kubernetes/main.go" "${BASH_SOURCE[0]}" | sha256sum | cut -c1-12)
  echo "$dir"
  [[ ! -d $dir ]] || return 0
  require_go
  log "resolving the modules of Kubernetes $version"
  mkdir -p "$cache/cluster-src"
  tmp=$(mktemp -d "$cache/cluster-src/.XXXXXX")
  mkdir -p "$tmp/go/kubernetes"
  (cd "$tmp/go/kubernetes" && kubernetes_module "$version") >&2 ||
    { rm -rf "$tmp" && die "cannot get the modules of Kubernetes $version: see above"; }
  # A concurrent run may have created the directory first.
  mv -T "$tmp" "$dir" 2>/dev/null || rm -rf "$tmp"
}

# Writes the module for a version to the current directory.
kubernetes_module() { # VERSION
  local upstream edit=''
  export GOWORK=off
  upstream=$(go list -m -f '{{.GoMod}}' "k8s.io/kubernetes@$1") || return
  {
    printf 'module lockstep.test/cluster/kubernetes\n\nrequire k8s.io/kubernetes %s\n\n' "$1"
    grep '^go ' "$upstream"
    # Kubernetes replaces its staging modules with directories, which dependent modules do not inherit.
    awk -v version="v0${1#v1}" '$3 ~ /^\.\/staging\// { print "replace", $1, "=>", $1, version }' "$upstream"
  } >go.mod
  # The kubelet's constructor has taken a context since 1.34.
  (($(cut -d. -f2 <<<"$1") >= 34)) || edit='/^\t"context"$/d; s/context.Background()//'
  sed "$edit" "$here/go/kubernetes/main.go" >main.go
  # Unlike `go mod tidy`, this skips the modules that only the tests of dependencies need.
  CGO_ENABLED=0 go list -mod=mod -deps . >/dev/null
}
