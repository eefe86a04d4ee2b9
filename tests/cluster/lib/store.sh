# shellcheck shell=bash
# Lockstep as the store of a local cluster, in place of etcd. Replica N listens on the ports 74N0 to 74N2.

store_replicas=(1 2 3)

# Prints the replicas' addresses for one port, separated by commas.
store_addresses() { # PREFIX LAST-DIGIT
  local n addresses=()
  for n in "${store_replicas[@]}"; do addresses+=("$1$control_ip:74$n$2"); done
  (IFS=, && echo "${addresses[*]}")
}

# Copies the programs from $LOCKSTEP_CLUSTER_STORE, if it is set. Their presence selects Lockstep.
store_install() {
  [[ -n ${LOCKSTEP_CLUSTER_STORE-} ]] || return 0
  mkdir "$state/store"
  cp "$LOCKSTEP_CLUSTER_STORE"/{lockstep,lockstep-replica} "$state/store/"
}

# Starts and bootstraps the replicas. It runs in the control plane's init.
store_start() {
  local n store=$init_state/store
  head -c 16 /dev/urandom | base64 >"$store/token"
  for n in "${store_replicas[@]}"; do
    init_supervise "store-$n" "$store/lockstep-replica" --data-dir "$store/$n" --admin-token-file "$store/token" \
      --client-listen "$control_ip:74${n}0" --peer-listen "$control_ip:74${n}1" \
      --metrics-listen "$control_ip:74${n}2" --peers "$(store_addresses '' 1)" --etcd-progress-interval 5s &
  done
  until_true 30 "$store/lockstep" bootstrap "$store/genesis" --machine Etcd --admin-token-file "$store/token" \
    --endpoints "$(store_addresses '' 0)"
}

# Prints the number of the leader. Fails unless all replicas are ready.
store_leader() {
  local n status leader=''
  for n in "${store_replicas[@]}"; do
    status=$(curl --fail --silent --noproxy '*' --max-time 2 "http://$control_ip:74${n}0/v1/status") || return
    [[ $status == *'"ready":true'* && $status =~ \"replica\":(\"[^\"]*\") ]] || return
    [[ $status != *"\"leader\":${BASH_REMATCH[1]}"* ]] || leader=$n
  done
  [[ -n $leader ]] && echo "$leader"
}

# Waits until all replicas are ready, and kills the leader. The init starts it again.
store_kill_leader() {
  [[ -d $state/store ]] || die "cluster '$id' runs on etcd: start it with LOCKSTEP_CLUSTER_STORE"
  network_addresses "$(<"$state/net")"
  local init leader
  init=$(control_pid)
  leader=$(until_true 30 store_leader) || die "the store does not become ready: see $state/logs/store-*.log"
  nsenter --target "$init" --mount --pid bash -c "kill -KILL $(<"/proc/$init/root/run/lockstep/store-$leader.pid")"
}
