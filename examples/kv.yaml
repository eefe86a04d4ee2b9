# A key-value store with three replicas. It stays available and loses no acknowledged write if one replica fails.
apiVersion: lockstep.dev/v1alpha1
kind: ReplicatedService
metadata:
  name: kv
spec:
  replicas: 3
  faultModel: Crash
  stateMachine:
    builtin: KeyValue
  storage:
    size: 1Gi
