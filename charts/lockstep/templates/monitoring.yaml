{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor.enabled }}
# Scrapes the replicas of all watched services. The `service` label is set to the name of the ReplicatedService.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "lockstep.fullname" . }}-replicas
  namespace: {{ .Release.Namespace }}
  labels:
    {{- with $monitoring.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- include "lockstep.labels" . | nindent 4 }}
spec:
  namespaceSelector:
    {{- if .Values.watchNamespace }}
    matchNames: [{{ .Values.watchNamespace }}]
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/name: lockstep
      app.kubernetes.io/component: replica
      app.kubernetes.io/managed-by: lockstep-operator
  podMetricsEndpoints:
    - port: metrics
      path: /metrics
      interval: {{ $monitoring.podMonitor.interval }}
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_instance]
          targetLabel: service
---
# Scrapes their delivery workers.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "lockstep.fullname" . }}-delivery
  namespace: {{ .Release.Namespace }}
  labels:
    {{- with $monitoring.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- include "lockstep.labels" . | nindent 4 }}
spec:
  namespaceSelector:
    {{- if .Values.watchNamespace }}
    matchNames: [{{ .Values.watchNamespace }}]
    {{- else }}
    any: true
    {{- end }}
  selector:
    matchLabels:
      app.kubernetes.io/name: lockstep
      app.kubernetes.io/component: delivery
      app.kubernetes.io/managed-by: lockstep-operator
  podMetricsEndpoints:
    - port: metrics
      path: /metrics
      interval: {{ $monitoring.podMonitor.interval }}
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_lockstep_dev_delivery_of]
          targetLabel: service
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "lockstep.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- with $monitoring.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- include "lockstep.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "lockstep.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      path: /metrics
      interval: {{ $monitoring.podMonitor.interval }}
{{- end }}
{{- if $monitoring.rules.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "lockstep.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- with $monitoring.rules.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- include "lockstep.labels" . | nindent 4 }}
spec:
  {{- /* The alerts are loaded as a file, so Helm leaves their Prometheus templates intact. Their selectors are scoped
  to this release's operator and to the services that it watches, because other releases have their own alerts. */}}
  {{- $any := "namespace=~\".*\"" }}
  {{- $operators := printf "${1}namespace=%q" .Release.Namespace }}
  {{- $alerts := regexReplaceAll "(lockstep_operator_[a-z_]+\\{)namespace=~\"\\.\\*\"" (.Files.Get "monitoring/alerts.yaml") $operators }}
  {{- with .Values.watchNamespace }}
  {{- $alerts = $alerts | replace $any (printf "namespace=%q" .) }}
  {{- else }}
  {{- $alerts = $alerts | replace (printf "{%s}" $any) "" | replace (printf "{%s," $any) "{" }}
  {{- end }}
  {{- $alerts | replace "runbook_url: docs/reference/runbooks.md#" (printf "runbook_url: %s#" $monitoring.rules.runbooks) | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard.enabled }}
---
# Grafana's dashboard sidecar finds this ConfigMap by its label.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "lockstep.fullname" . }}-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- with $monitoring.dashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- include "lockstep.labels" . | nindent 4 }}
data:
  lockstep.json: |
    {{- .Files.Get "monitoring/dashboard.json" | nindent 4 }}
{{- end }}
