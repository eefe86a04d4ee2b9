apiVersion: lockstep.dev/v1alpha1
kind: ReplicatedService
metadata:
  name: booking
spec:
  replicas: 3
  faultModel: Crash
  stateMachine:
    wasm:
      # `lockstep machine build` updates this value.
      sha256: "0000000000000000000000000000000000000000000000000000000000000000"
      destinations:
        - name: payments
          url: http://127.0.0.1:9000
  storage:
    size: 1Gi
