{{- /* A pod cannot see the labels of its host without asking the API. */}}
{{- if include "hulse.zoneLabel" . }}
{{- if or (eq .Values.mode "standalone") (include "hulse.isEarlierImage" .) }}
{{- fail "zones.enabled needs mode nodes or cluster, and the image of the chart's own release" }}
{{- end }}
{{- if not (or (.Values.serviceAccount).create (.Values.serviceAccount).name) }}
{{- fail "zones.enabled lets the pods' service account read the hosts: set serviceAccount.create or serviceAccount.name" }}
{{- end }}
{{- $name := printf "hulse:%s:%s" .Release.Namespace .Release.Name | quote }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }} }
subjects:
  - kind: ServiceAccount
    name: {{ .Values.serviceAccount.name | default .Release.Name | quote }}
    namespace: {{ quote .Release.Namespace }}
{{- end }}
