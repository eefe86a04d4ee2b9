# A key-value store for real data. Every client needs a certificate, and only the application's pods can connect.
apiVersion: lockstep.dev/v1alpha1
kind: ReplicatedService
metadata:
  name: kv
spec:
  replicas: 3
  stateMachine:
    builtin: KeyValue
  storage:
    size: 10Gi
  tls:
    clients: Required
    clientCertificates:
      # Mount this Secret in the application's pods.
      - secretName: app-tls
        role: write
  networkPolicy:
    clients:
      - podSelector:
          matchLabels:
            app.kubernetes.io/name: app
    metrics:
      - namespaceSelector:
          matchLabels:
            kubernetes.io/metadata.name: monitoring
  pod:
    resources:
      requests: {cpu: 500m, memory: 2Gi}
      limits: {memory: 2Gi}
    topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule}
      - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway}
