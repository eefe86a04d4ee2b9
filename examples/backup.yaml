# A key-value store with hourly backups and continuous archiving. Create the bucket and the Secret first:
#   kubectl create secret generic s3 --from-literal AWS_ACCESS_KEY_ID=… --from-literal AWS_SECRET_ACCESS_KEY=…
#   kubectl label secret s3 allow.lockstep.dev/kv=true
apiVersion: lockstep.dev/v1alpha1
kind: ReplicatedService
metadata:
  name: kv
spec:
  replicas: 3
  stateMachine:
    builtin: KeyValue
  storage:
    size: 1Gi
  backup:
    store:
      s3:
        bucket: backups
        prefix: kv
        endpoint: https://s3.example.com
        credentialsSecret: s3
    schedule: "0 * * * *"
    keep: 24
    archive: true
---
# A manual backup, which is never pruned.
apiVersion: lockstep.dev/v1alpha1
kind: ReplicatedServiceBackup
metadata:
  name: first
spec:
  service: kv
