# shellcheck shell=bash
# The same cluster by kind, where a container server answers: a control plane
# and three workers, named as kind names them.

choose_provider() {
  provider=${LOCKSTEP_CLUSTER_PROVIDER:-}
  case $provider in
    kind | local) return ;;
    '') ;;
    *) die "LOCKSTEP_CLUSTER_PROVIDER='$provider': not known: say kind or local, or leave it empty" ;;
  esac
  provider=local
  if docker_answers; then provider=kind; fi
}

# The client alone is no engine.
docker_answers() { command -v docker >/dev/null && timeout 20 docker info >/dev/null 2>&1; }

# The pinned version matches the node image, which a kind on PATH may not.
run_kind() { # ARGUMENT…
  local program
  program=$(cluster_program kind) && KIND_EXPERIMENTAL_PROVIDER=docker "$program" "$@"
}

kind_node_name() { # N: as docker and Kubernetes call it
  case $1 in 1) echo "lockstep-$id-worker" ;; *) echo "lockstep-$id-worker$1" ;; esac
}

kind_prepare() {
  local name
  [[ -z ${LOCKSTEP_KUBERNETES_VERSION-} ]] ||
    die "LOCKSTEP_KUBERNETES_VERSION does not apply to kind: set LOCKSTEP_KIND_IMAGE to a node image"
  for name in kind helm; do cluster_program "$name" >/dev/null; done
  docker_answers || "$here/engine" prepare
}

kind_up() {
  local node image=${LOCKSTEP_KIND_IMAGE:-$(node_image "$here/../../packaging/kind.yaml")}
  docker_answers || die "Docker is not running: start it, or use cluster run, which then starts a private engine"
  kind_prepare
  inotify_suffices "$image" || log "warning: pods may fail with \"too many open files\"; run: $raise_inotify"
  kind_clear
  install -d -m 700 "$state"
  mkdir "$state/audit" "$state/logs"
  # The API server would create its log with mode 0600 as root. An existing file keeps its owner.
  : >"$state/audit/audit.log"
  : >"$state/blocked"
  echo kind >"$state/provider"
  link_programs "$state/bin" helm
  cp -r "$here/manifests" "$state/manifests"
  log "kind makes the cluster lockstep-$id"
  (cd "$state" && run_kind create cluster --name "lockstep-$id" --config manifests/kind.yaml --image "$image" \
    --kubeconfig "$state/kubeconfig" --wait 180s) >"$state/logs/kind.log" 2>&1 ||
    { tail -n 20 "$state/logs/kind.log" >&2 && die "kind cannot make the cluster: see above and $state/logs/kind.log"; }
  # The node has the kubectl of its own version.
  docker exec "lockstep-$id-control-plane" cat /usr/bin/kubectl >"$state/bin/kubectl"
  chmod +x "$state/bin/kubectl"
  docker build --quiet --tag localhost/busybox:1 - <<<'FROM docker.io/library/busybox:1.37' >/dev/null
  run_kind load docker-image localhost/busybox:1 --name "lockstep-$id"
  for node in "${node_numbers[@]}"; do kind_faults_prepare "$node"; done
  kubectl wait --for condition=Ready node --all --timeout 120s >/dev/null
  until_true 30 kubectl get serviceaccount default --namespace default >/dev/null 2>&1 ||
    die "no default service account in time: see the logs of the controller manager"
  log "cluster $id is ready"
}

kind_clear() {
  run_kind delete cluster --name "lockstep-$id" --kubeconfig "$state/kubeconfig" >/dev/null 2>&1 ||
    die "kind cannot remove the cluster lockstep-$id: try: kind delete cluster --name lockstep-$id"
  rm -rf --one-file-system "$state"
}

kind_down() {
  kind_clear
  log "cluster $id is gone"
}

kind_load_image() { # ARCHIVE
  run_kind load image-archive "$1" --name "lockstep-$id" >&2
}

kind_faults_prepare() { # N
  docker exec "$(kind_node_name "$1")" nft list table ip lockstep >/dev/null 2>&1 ||
    faults_prepare docker exec --interactive "$(kind_node_name "$1")"
}

# Docker reports PID 0 for a stopped container, and succeeds.
kind_node_pid() { # N
  local pid
  pid=$(docker inspect --format '{{.State.Pid}}' "$(kind_node_name "$1")")
  ((pid)) || die "node $1 is off: turn it on with: cluster node start $1"
  echo "$pid"
}

kind_apply_blocked() {
  local n
  for n in "${node_numbers[@]}"; do
    # Docker cannot run a command on a node that is off or frozen. Such a node applies the list when it returns.
    [[ $(docker inspect --format '{{.State.Status}}' "$(kind_node_name "$n")") == running ]] || continue
    faults_restore "$state/blocked" docker exec --interactive "$(kind_node_name "$n")"
  done
}

kind_switch() { # VERB N [COMMAND…]
  local verb=$1 n=$2 node
  node=$(kind_node_name "$n")
  shift 2
  case $verb in
    kill) docker kill "$node" >/dev/null ;;
    start)
      docker start "$node" >/dev/null
      until_true 60 docker exec "$node" systemctl is-active --quiet kubelet || die "node $n does not come up: see docker logs $node"
      kind_faults_prepare "$n"
      faults_restore "$state/blocked" docker exec --interactive "$node"
      ;;
    # Taking the device down would lose its routes, so drop what it carries.
    cut)
      docker exec --interactive "$node" nft -f - <<'END'
table inet lockstep-cut {
  chain in { type filter hook prerouting priority -400; iifname "eth0" drop; }
  chain out { type filter hook postrouting priority 400; oifname "eth0" drop; }
}
END
      ;;
    heal) docker exec "$node" nft delete table inet lockstep-cut ;;
    freeze) docker pause "$node" >/dev/null ;;
    thaw)
      docker unpause "$node" >/dev/null
      faults_restore "$state/blocked" docker exec --interactive "$node"
      ;;
    pid) kind_node_pid "$n" ;;
    exec) docker exec --interactive "$node" "$@" ;;
  esac
}

kind_api() { # stop|start
  local node=lockstep-$id-control-plane manifest=/etc/kubernetes/manifests/kube-apiserver.yaml
  case $1 in
    stop)
      docker exec "$node" sh -c "mv $manifest /root/ && pkill -KILL -x kube-apiserver"
      until_true 30 kind_api_gone || die "the API server does not stop"
      ;;
    start)
      docker exec "$node" mv /root/kube-apiserver.yaml "$manifest"
      until_true 60 kubectl get --raw /readyz >/dev/null 2>&1 || die "the API server does not start: see docker exec $node crictl ps -a"
      ;;
  esac
}

kind_api_gone() { ! docker exec "lockstep-$id-control-plane" pgrep -x kube-apiserver >/dev/null; }

kind_logs() { # DIR
  mkdir -p "$1"
  cp "$state/audit/audit.log" "$state/logs/kind.log" "$1/"
  # kind fails if a node is off, after it has collected the logs of the others.
  run_kind export logs "$1" --name "lockstep-$id" >&2 || log "warning: some logs are missing"
}
