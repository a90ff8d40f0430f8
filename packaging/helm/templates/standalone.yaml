{{- if not (has .Values.mode (list "standalone" "nodes" "cluster")) }}
{{- fail (printf "mode is `%v`: expected standalone or cluster, or nodes" .Values.mode) }}
{{- end }}
{{- if eq .Values.mode "standalone" }}
{{- $self := dict "root" . "component" "standalone" }}
{{- $config := include "hulse.switchedKeys" $self | fromYaml }}
{{- range $key, $value := .Values.config }}{{ $_ := set $config $key $value }}{{ end }}
{{- $secrets := include "hulse.secrets" $self | fromJsonArray }}
{{- $ports := include "hulse.ports" (dict "config" $config "key" "brokerServicePort") | fromYaml }}
{{- $selector := printf "app.kubernetes.io/instance: %q" .Release.Name }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  standalone.conf: {{ include "hulse.properties" $config | trim | toJson }}
---
{{ include "hulse.clientService" (dict "root" . "selector" $selector "ports" $ports) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  # A standalone server holds all its data itself. A second replica would be an independent service, not a cluster.
  replicas: 1
  serviceName: {{ .Release.Name }}
  selector:
    matchLabels:
      {{ $selector }}
  template:
    metadata:
      labels:
        {{ $selector }}
        app.kubernetes.io/name: hulse
      annotations:
        checksum/config: {{ $config | toJson | sha256sum | quote }}
    spec:
      {{- include "hulse.pod" (dict "root" . "user" 10000) | nindent 6 }}
      containers:
        - name: hulse
          {{- include "hulse.container" . | nindent 10 }}
          args: [standalone, --data-dir, /data/standalone, --conf, /etc/hulse/standalone.conf, --memory-limit, {{ include "hulse.memoryLimit" .Values | quote }}]
          env:
            {{- include "hulse.addresses" (dict "config" $config "advertised" (printf "%s.%s.svc" .Release.Name .Release.Namespace)) | nindent 12 }}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            {{- include "hulse.containerPorts" $ports | trim | nindent 12 }}
          {{- include "hulse.webProbes" (dict "config" $config "ports" $ports) | nindent 10 }}
          resources: {{ include "hulse.resources" .Values }}
          volumeMounts:
            - { name: data, mountPath: /data }
            {{- include "hulse.mounts" $secrets | nindent 12 }}
      volumes:
        {{- include "hulse.volumes" (dict "name" .Release.Name "secrets" $secrets) | nindent 8 }}
  {{- include "hulse.claim" .Values.storage | nindent 2 }}
{{- end }}
