{{- if and .Values.watchNamespace .Values.secretNamespaces }}
{{- fail "set either watchNamespace or secretNamespaces: watchNamespace already limits access to one namespace" }}
{{- end }}
{{- if .Values.rbac.create }}
# Permissions in the watched namespace, or in all namespaces.
apiVersion: rbac.authorization.k8s.io/v1
{{- if .Values.watchNamespace }}
kind: Role
metadata:
  name: {{ include "lockstep.fullname" . }}
  namespace: {{ .Values.watchNamespace }}
{{- else }}
kind: ClusterRole
metadata:
  name: {{ include "lockstep.clustername" . }}
{{- end }}
  labels: {{- include "lockstep.labels" . | nindent 4 }}
rules: {{- include (empty .Values.secretNamespaces | ternary "lockstep.rules" "lockstep.observerRules") . | nindent 2 }}
{{- range .Values.secretNamespaces }}
---
# Permissions in a namespace whose services the operator manages.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "lockstep.clustername" $ }}
  namespace: {{ quote . }}
  labels: {{- include "lockstep.labels" $ | nindent 4 }}
rules: {{- include "lockstep.rules" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "lockstep.clustername" $ }}
  namespace: {{ quote . }}
  labels: {{- include "lockstep.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "lockstep.clustername" $ }}
subjects:
  - kind: ServiceAccount
    name: {{ include "lockstep.account" $ }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
{{- if .Values.watchNamespace }}
kind: RoleBinding
metadata:
  name: {{ include "lockstep.fullname" . }}
  namespace: {{ .Values.watchNamespace }}
{{- else }}
kind: ClusterRoleBinding
metadata:
  name: {{ include "lockstep.clustername" . }}
{{- end }}
  labels: {{- include "lockstep.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  {{- if .Values.watchNamespace }}
  kind: Role
  name: {{ include "lockstep.fullname" . }}
  {{- else }}
  kind: ClusterRole
  name: {{ include "lockstep.clustername" . }}
  {{- end }}
subjects:
  - kind: ServiceAccount
    name: {{ include "lockstep.account" . }}
    namespace: {{ .Release.Namespace }}
---
# Permissions for leader election.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "lockstep.fullname" . }}-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- include "lockstep.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "lockstep.fullname" . }}]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "lockstep.fullname" . }}-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- include "lockstep.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "lockstep.fullname" . }}-lease
subjects:
  - kind: ServiceAccount
    name: {{ include "lockstep.account" . }}
    namespace: {{ .Release.Namespace }}
{{- end }}
