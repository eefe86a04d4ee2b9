# shellcheck shell=bash
# shellcheck disable=SC2154 # lib/common.sh sets $here and $cache.
# Builds the node image in node-image/ from Debian's packages and from the programs of the local provider.

node_image_label=dev.lockstep.node-image
host_programs=(kubeadm kubectl kubelet)
pod_programs=(etcd kube-{apiserver,controller-manager,proxy,scheduler} coredns local-path-provisioner)
node_programs=("${host_programs[@]}" "${pod_programs[@]}")

node_system() { debian_root systemd containerd runc containernetworking-plugins iptables nftables iproute2 procps; }

# Does everything that needs the network.
prepare_node_image() {
  local name
  for name in "${node_programs[@]}"; do cluster_program "$name" >/dev/null; done
  cluster_images >/dev/null
  node_system >/dev/null
}

node_image_hash() {
  local name
  {
    for name in "${node_programs[@]}"; do cluster_program "$name"; done
    cluster_images
    node_system
    (cd "$here" && find lib/node-image.sh node-image manifests -type f -print0 | sort -z | xargs -0 sha256sum)
  } | sha256sum | cut -c1-12
}

# Prints the name of the image, after building it unless the engine has it.
build_node_image() {
  local hash image
  hash=$(node_image_hash)
  image=localhost/lockstep-node:$hash
  if ! docker image inspect "$image" &>/dev/null; then
    log "building the node image (once; about two minutes)"
    (set -e && assemble_node_image "$image" "$hash") >"$cache/engine/node-image.log" 2>&1 &
    wait $! || { tail -n 20 "$cache/engine/node-image.log" >&2 && die "cannot build the node image: see above"; }
  fi
  # The provider for kind makes its image for tests from this one.
  docker load --quiet --input "$(cluster_images)/busybox.tar" >/dev/null &&
    docker tag localhost/busybox:1 docker.io/library/busybox:1.37 && echo "$image"
}

assemble_node_image() { # IMAGE HASH
  local name version names=()
  context=$(mktemp -d "$cache/engine/run/context-XXXXXX")
  cp -r "$here/node-image/." "$context"
  mkdir "$context"/{bin,components,root/images}
  for name in "${host_programs[@]}"; do cp "$(cluster_program "$name")" "$context/bin"; done
  for name in "${pod_programs[@]}"; do cp "$(cluster_program "$name")" "$context/components"; done
  version=$("$context/bin/kubeadm" version --output short)
  echo "$version" >"$context/root/kind/version"
  {
    cat "$here/manifests/storage.yaml" <(echo ---) "$context/provisioner.yaml" <(echo ---)
    KUBECONFIG=/dev/null "$context/bin/kubectl" create configmap local-path-config --namespace local-path-storage \
      --from-file "$here/manifests/local-path" --dry-run=client --output yaml
  } >"$context/root/kind/manifests/default-storage.yaml"

  docker import "$(node_system)" localhost/debian:node
  docker build --target components --tag localhost/components:1 "$context"
  docker build --target dns --tag localhost/dns:1 "$context"
  for name in $("$context/bin/kubeadm" config images list --kubernetes-version "$version"); do
    case $name in
      */pause:*) continue ;;
      */coredns:*) docker tag localhost/dns:1 "$name" ;;
      *) docker tag localhost/components:1 "$name" ;;
    esac
    names+=("$name")
  done
  docker save --output "$context/root/images/components.tar" localhost/components:1 "${names[@]}"
  cp "$(cluster_images)"/*.tar "$context/root/images"
  docker build --tag "$1" --label "$node_image_label=$2" "$context"
  rm -rf "$context"
}
