# A service of three replicas that runs your own WebAssembly state machine. See docs/guides/deploy.md.
apiVersion: lockstep.dev/v1alpha1
kind: ReplicatedService
metadata:
  name: bank
spec:
  replicas: 3
  stateMachine:
    wasm:
      # Replace this with the output of `sha256sum bank.wasm`. Changing it later upgrades the service.
      sha256: "0000000000000000000000000000000000000000000000000000000000000000"
      # Without a source, the service waits for `kubectl lockstep machine upload`. To have the operator fetch the
      # code, set one of these:
      # configMap: {name: bank-code, key: bank.wasm.gz}
      # oci: {reference: registry.example.com/team/bank:v1}
  storage:
    size: 1Gi
