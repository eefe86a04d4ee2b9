# A service of three replicas with etcd's v3 API, for etcdctl and etcd's client libraries. See docs/guides/etcd.md.
apiVersion: lockstep.dev/v1alpha1
kind: ReplicatedService
metadata:
  name: etcd
spec:
  replicas: 3
  faultModel: Crash
  stateMachine:
    builtin: Etcd
  etcd:
    # Keep one hour of history. A number in quotes, such as "10000", keeps that many revisions instead. Remove this
    # field if a client compacts the history itself, as kube-apiserver does.
    compaction: 1h
    # Send the current revision this often to idle watches that ask for it. The default is 10m.
    progressInterval: 5s
  storage:
    size: 1Gi
