# The image contains both the operator and the replica.
image:
  repository: localhost/lockstep
  tag: dev
  # An image digest, such as sha256:…. Takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The replica image for services that do not set spec.image. Defaults to the operator's image.
replicaImage: ""

# The number of operator pods. They elect a leader through a Lease, and the others stand by.
replicaCount: 1

# Restricts the operator and its permissions to one namespace. If empty, it watches all namespaces. A restricted
# operator cannot read nodes or persistent volumes, so spec.storage.replaceAfter and
# spec.consensus.preferredLeaderZone have no effect.
watchNamespace: ""
# The only namespaces in which the operator may read Secrets and create workloads. They must exist. A service elsewhere
# is not managed, and gets a condition that says so. If empty, all watched namespaces are allowed. Workloads are
# restricted too, because a pod can mount any Secret of its namespace.
secretNamespaces: []

serviceAccount:
  create: true
  # The account's name. Generated if empty. If create is false, the account must already exist.
  name: ""
  annotations: {}

rbac:
  # Creates the roles and bindings. If you disable this, see templates/rbac.yaml for the required permissions.
  create: true
  # Lets the built-in roles view, edit and admin read services and backups. It needs a ClusterRole, so it has no effect
  # with watchNamespace.
  aggregateToView: true
  # Also lets edit and admin create, change and delete them.
  aggregateToEdit: false

# The only registries or repositories from which the operator pulls code, such as ghcr.io/acme. If empty, any is
# allowed.
allowedRegistries: []

logLevel: info
logFormat: json
# The interval between reconciles of a steady service, in seconds. These reconciles only read.
pollSeconds: 10
# The maximum number of concurrent reconciles.
concurrency: 8
# The maximum number of services that roll out new pods at the same time, for example after an image change.
concurrentRolls: 4

resources:
  requests:
    cpu: 50m
    memory: 64Mi

# The operator's runAsUser, runAsGroup, fsGroup and supplementalGroups. Without them, the platform or the image decides.
podSecurityContext: {}
# Leaves the replicas' user and group ids to the platform, unless a service sets spec.pod.securityContext. OpenShift
# needs this. Changing it rolls the existing services to other ids.
assignedIds: false
# Grants the verb delete on ServiceAccounts, disruption budgets and Secrets. Adopting them needs it if the
# cluster runs the admission plugin OwnerReferencesPermissionEnforcement. This is always on for OpenShift.
ownerPermissionsEnforced: false

nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
podLabels: {}
podAnnotations: {}

# Resources for the Prometheus operator (monitoring.coreos.com/v1) and Grafana. They are disabled by default because a
# cluster may not have these installed. To scrape by other means, use /metrics on each pod's port named metrics.
monitoring:
  podMonitor:
    # Scrapes the operator and the replicas of all services that it watches.
    enabled: false
    interval: 30s
    # Additional labels, such as the one by which your Prometheus selects PodMonitors.
    labels: {}
  rules:
    # Installs the alerts in monitoring/alerts.yaml. They rely on the target labels that the PodMonitors set.
    enabled: false
    labels: {}
    # The URL at which your team can read docs/reference/runbooks.md. Each alert appends an anchor such as
    # #lockstepnoleader.
    runbooks: docs/reference/runbooks.md
  dashboard:
    # Installs monitoring/dashboard.json in a ConfigMap, labelled for Grafana's dashboard sidecar.
    enabled: false
    labels:
      grafana_dashboard: "1"
