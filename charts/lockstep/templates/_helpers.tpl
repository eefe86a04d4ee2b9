{{/* The base name of all objects: the release name, plus the chart name unless the release name contains it. */}}
{{- define "lockstep.fullname" -}}
{{- $name := default .Chart.Name .Values.nameOverride -}}
{{- if contains $name .Release.Name -}}
{{- printf "%s-operator" .Release.Name | trunc 63 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s-operator" .Release.Name $name | trunc 63 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{/* Cluster-scoped names include the namespace, so that releases with the same name do not collide. */}}
{{- define "lockstep.clustername" -}}
{{- printf "%s:%s" .Release.Namespace (include "lockstep.fullname" .) -}}
{{- end -}}

{{- define "lockstep.selector" -}}
app.kubernetes.io/name: lockstep-operator
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: operator
{{- end -}}

{{- define "lockstep.labels" -}}
{{ include "lockstep.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "lockstep.account" -}}
{{- if .Values.serviceAccount.create -}}
{{- default (include "lockstep.fullname" .) .Values.serviceAccount.name -}}
{{- else -}}
{{- required "serviceAccount.name is required when serviceAccount.create is false" .Values.serviceAccount.name -}}
{{- end -}}
{{- end -}}

{{- define "lockstep.image" -}}
{{- if .Values.image.digest -}}
{{- printf "%s@%s" .Values.image.repository .Values.image.digest -}}
{{- else -}}
{{- printf "%s:%s" .Values.image.repository (default .Chart.AppVersion .Values.image.tag) -}}
{{- end -}}
{{- end -}}

{{/* The operator's permissions in the namespaces that it watches. */}}
{{- define "lockstep.rules" -}}
{{- $enforced := or .Values.ownerPermissionsEnforced (.Capabilities.APIVersions.Has "security.openshift.io/v1") -}}
- apiGroups: [lockstep.dev]
  resources: [replicatedservices]
  verbs: [get, list, watch]
- apiGroups: [lockstep.dev]
  resources: [replicatedservices/status]
  verbs: [update, patch]
# The operator creates the resources of scheduled backups, and deletes them once they are pruned. Jobs take, verify,
# prune and restore backups, and Deployments archive blocks and deliver messages. Both are read by name.
- apiGroups: [lockstep.dev]
  resources: [replicatedservicebackups]
  verbs: [list, watch, create, delete]
- apiGroups: [lockstep.dev]
  resources: [replicatedservicebackups/status]
  verbs: [update]
- apiGroups: [batch]
  resources: [jobs]
  verbs: [get, create, delete]
- apiGroups: [apps]
  resources: [deployments]
  verbs: [get, create, patch, delete]
# Adopting an object changes its owner. Some clusters, such as OpenShift, allow that only with the verb delete. The
# operator itself deletes only a StatefulSet that never had a volume, and the Service of a removed web port.
- apiGroups: [apps]
  resources: [statefulsets]
  verbs: [get, list, watch, create, patch, delete]
# They have the earlier pod template, from which the pods of a held rollout are recreated.
- apiGroups: [apps]
  resources: [controllerrevisions]
  verbs: [get]
- apiGroups: [""]
  resources: [services]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [""]
  resources: [serviceaccounts]
  verbs: [get, list, watch, create, patch{{ if $enforced }}, delete{{ end }}]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, watch, create, patch{{ if $enforced }}, delete{{ end }}]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, create, patch, delete]
# ConfigMaps that hold code or certificate authorities are read by name, and never listed or watched. The operator
# writes only the one with the settings of a web port.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, create, patch, delete]
# Each service's credentials and the Secrets that its resource names are read by name, and never listed or watched.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, create, patch{{ if $enforced }}, delete{{ end }}]
# Unhealthy pods are deleted. Healthy pods are evicted, which respects disruption budgets. Dry runs of pods and
# claims show whether admission would reject them, and a trial pod shows whether a new image starts. An annotation
# makes the kubelet refresh the settings of the web port.
- apiGroups: [""]
  resources: [pods]
  verbs: [list, watch, create, patch, delete]
{{- if not .Values.watchNamespace }}
# Used to determine whether a silent pod's volume is tied to an unreachable node. Both kinds are cluster-scoped, so
# spec.storage.replaceAfter has no effect if the operator watches a single namespace.
# Nodes also give the zones for the condition Spread and for spec.consensus.preferredLeaderZone.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list]
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get]
{{- end }}
- apiGroups: [""]
  resources: [pods/eviction]
  verbs: [create]
# The operator reads claims to notice their deletion, and patches them to set annotations, ownership and size. It
# deletes the claims of removed replicas and, if spec.storage.replaceAfter is set, claims tied to an unreachable node.
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [get, list, create, patch, delete]
# The events of pods and claims that do not start are quoted in the resource's conditions.
- apiGroups: [""]
  resources: [events]
  verbs: [list]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
{{- end -}}

{{/*
With secretNamespaces, the operator's permissions in all other namespaces. It can watch objects and report a condition.
It cannot create workloads there either, because a pod can mount any Secret of its namespace.
*/}}
{{- define "lockstep.observerRules" -}}
{{- $rules := list -}}
{{- range include "lockstep.rules" . | fromYamlArray -}}
{{- $reports := or (has "events.k8s.io" .apiGroups) (hasSuffix "/status" (first .resources)) -}}
{{- $verbs := list -}}
{{- range .verbs -}}
{{- if or $reports (has . (list "get" "list" "watch")) -}}
{{- $verbs = append $verbs . -}}
{{- end -}}
{{- end -}}
{{- $resources := without .resources "secrets" "configmaps" -}}
{{- if and $verbs $resources -}}
{{- $rules = append $rules (dict "apiGroups" .apiGroups "resources" $resources "verbs" $verbs) -}}
{{- end -}}
{{- end -}}
{{- toYaml $rules -}}
{{- end -}}
