# A key-value store with four replicas. It stays correct and available if one replica fails or lies.
apiVersion: lockstep.dev/v1alpha1
kind: ReplicatedService
metadata:
  name: ledger
spec:
  replicas: 4
  faultModel: Byzantine
  stateMachine:
    builtin: KeyValue
  storage:
    size: 1Gi
