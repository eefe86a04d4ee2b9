{{- if and .Values.rbac.create (not .Values.watchNamespace) }}
{{- if .Values.rbac.aggregateToView }}
# Kubernetes adds these rules to the built-in role view, and so to edit and admin.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "lockstep.clustername" . }}-view
  labels: {{- include "lockstep.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - apiGroups: [lockstep.dev]
    resources: [replicatedservices, replicatedservices/status, replicatedservices/scale]
    verbs: [get, list, watch]
  - apiGroups: [lockstep.dev]
    resources: [replicatedservicebackups, replicatedservicebackups/status]
    verbs: [get, list, watch]
{{- end }}
{{- if .Values.rbac.aggregateToEdit }}
---
# Kubernetes adds these rules to the built-in role edit, and so to admin. Only the operator writes a status.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "lockstep.clustername" . }}-edit
  labels: {{- include "lockstep.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
rules:
  - apiGroups: [lockstep.dev]
    resources: [replicatedservices, replicatedservices/scale, replicatedservicebackups]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
{{- end }}
{{- end }}
