{{- if not (has .Values.mode (list "standalone" "nodes" "cluster")) }}
{{- fail (printf "mode is `%v`: expected standalone or cluster, or nodes" .Values.mode) }}
{{- end }}
{{- if eq .Values.mode "standalone" }}
{{- if (.Values.metadata).restoring }}{{ fail "metadata.restoring is for mode nodes or cluster" }}{{ end }}
{{- $self := dict "root" . "component" "standalone" }}
{{- $config := include "hulse.switchedKeys" $self | fromYaml }}
{{- range $key, $value := .Values.config }}{{ $_ := set $config $key $value }}{{ end }}
{{- $ports := include "hulse.ports" (dict "config" $config "key" "brokerServicePort") | fromYaml }}
{{- $selector := printf "app.kubernetes.io/instance: %q" .Release.Name }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  standalone.conf: {{ include "hulse.properties" $config | trim | toJson }}
  client.conf: {{ include "hulse.clientConf" (dict "root" . "config" $config "ports" $ports "host" (printf "%s.%s.svc" .Release.Name .Release.Namespace)) | toJson }}
---
{{ include "hulse.clientService" (dict "root" . "selector" $selector "ports" $ports) }}
{{ include "hulse.ingress" (dict "root" . "config" $config "ports" $ports) }}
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
    {{- $pod := include "hulse.standalonePod" (dict "root" . "config" $config "ports" $ports "selector" $selector) }}
    {{- include "hulse.podTemplate" (dict "root" . "component" "standalone" "text" $pod) | nindent 4 }}
  {{- include "hulse.claim" .Values.storage | nindent 2 }}
{{- end }}

{{- define "hulse.standalonePod" -}}
{{- $secrets := include "hulse.secrets" (dict "root" .root "component" "standalone") | fromJsonArray -}}
metadata:
  labels:
    {{ .selector }}
    app.kubernetes.io/name: hulse
  annotations:
    checksum/config: {{ .config | toJson | sha256sum | quote }}
spec:
  {{- include "hulse.pod" (dict "root" .root "user" 10000) | nindent 2 }}
  containers:
    - name: hulse
      {{- include "hulse.container" .root | nindent 6 }}
      args: [standalone, --data-dir, /data/standalone, --conf, /etc/hulse/standalone.conf, --memory-limit, {{ include "hulse.memoryLimit" .root.Values | quote }}]
      env:
        {{- include "hulse.addresses" (dict "config" .config "advertised" (printf "%s.%s.svc" .root.Release.Name .root.Release.Namespace)) | nindent 8 }}
        - { name: PULSAR_CLIENT_CONF, value: /etc/hulse/client.conf }
        {{- range .root.Values.env }}
        - {{ toJson . }}
        {{- end }}
      ports:
        {{- include "hulse.containerPorts" .ports | trim | nindent 8 }}
      {{- include "hulse.webProbes" (dict "config" .config "ports" .ports) | nindent 6 }}
      resources: {{ include "hulse.resources" .root.Values }}
      volumeMounts:
        - { name: data, mountPath: /data }
        {{- include "hulse.mounts" $secrets | nindent 8 }}
  volumes:
    {{- include "hulse.volumes" (dict "name" .root.Release.Name "secrets" $secrets) | nindent 4 }}
{{- end }}
