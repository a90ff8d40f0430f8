{{/* The templates of the modes `cluster` and `nodes`. They take `root` and `component`, the name of a section of the values. */}}

{{/* The component that serves topics. Takes the root. */}}
{{- define "hulse.server" -}}
{{ eq .Values.mode "nodes" | ternary "node" "broker" }}
{{- end -}}

{{- define "hulse.selector" -}}
app.kubernetes.io/instance: {{ quote .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
{{- end -}}

{{/* The domain in which each pod of a component has its DNS name. */}}
{{- define "hulse.domain" -}}
{{ .root.Release.Name }}-{{ .component }}.{{ .root.Release.Namespace }}.svc.{{ .root.Values.clusterDomain }}
{{- end -}}

{{/* The DNS name of the metadata store's pod number `index`. */}}
{{- define "hulse.metadataHost" -}}
{{ .root.Release.Name }}-metadata-{{ .index }}.{{ include "hulse.domain" (dict "root" .root "component" "metadata") }}
{{- end -}}

{{/* The value of metadataStoreUrl. Takes the root. */}}
{{- define "hulse.metadataUrl" -}}
{{- $metadata := .Values.metadata -}}
{{- $hosts := list -}}
{{- range until (int $metadata.replicas) -}}
{{- $hosts = append $hosts (include "hulse.metadataHost" (dict "root" $ "index" .)) -}}
{{- end -}}
{{- if $metadata.url -}}
{{ $metadata.url }}
{{- else if eq $metadata.store "etcd" -}}
etcd:http://{{ join ":2379,http://" $hosts }}:2379
{{- else -}}
zk:{{ join ":2181," $hosts }}:2181
{{- end -}}
{{- end -}}

{{/* The Service that gives each pod its DNS name. Also takes `ports`. */}}
{{- define "hulse.podService" -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .root.Release.Name }}-{{ .component }}
spec:
  clusterIP: None
  # The members of a cluster must reach each other before they are ready, and while they stop.
  publishNotReadyAddresses: true
  selector:
    {{- include "hulse.selector" . | nindent 4 }}
  ports:
    {{- include "hulse.servicePorts" .ports | trim | nindent 4 }}
{{- end -}}

{{/* Lets a node drain take one pod at a time, which every quorum survives. */}}
{{- define "hulse.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .root.Release.Name }}-{{ .component }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "hulse.selector" . | nindent 6 }}
{{- end -}}

{{/* Admits the pods of the release, and anyone to the ports whose names are in `open`, by default `metrics`. */}}
{{- define "hulse.networkPolicy" -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .root.Release.Name }}-{{ .component }}
spec:
  podSelector:
    matchLabels:
      {{- include "hulse.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: {{ quote .root.Release.Name }}
    - ports:
        {{- range .open | default (list "metrics") }}
        - port: {{ . }}
        {{- end }}
{{- end -}}

{{/* Where the pods run. By default they prefer different nodes. */}}
{{- define "hulse.scheduling" -}}
{{- $values := get .root.Values .component -}}
{{- range $field, $value := pick $values "nodeSelector" "tolerations" "affinity" }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- if not (hasKey $values "affinity") }}
affinity:
  podAntiAffinity:
    {{- if and .root.Values.separateHosts $values.storage }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            {{- include "hulse.selector" . | nindent 12 }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- include "hulse.selector" . | nindent 14 }}
    {{- end }}
{{- end }}
{{- end -}}

{{/*
All resources of a component that runs the Hulse image. Also takes:
  config      its keys
  ports       a map from name to number
  probes      the probes as YAML
  initialize  the arguments that set up the cluster's metadata
*/}}
{{- define "hulse.component" -}}
{{- $values := get .root.Values .component -}}
{{- $name := printf "%s-%s" .root.Release.Name .component -}}
{{- $secrets := include "hulse.secrets" . | fromJsonArray -}}
{{- $isProxy := eq .component "proxy" -}}
{{- /* A proxy advertises no address, and would warn about the one that the image sets. */ -}}
{{- $advertised := $isProxy | ternary "" (printf "$(POD_NAME).%s" (include "hulse.domain" .)) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  {{ .component }}.conf: {{ include "hulse.properties" .config | trim | toJson }}
---
{{ include "hulse.podService" . }}
---
{{ include "hulse.disruptionBudget" . }}
---
apiVersion: apps/v1
kind: {{ $isProxy | ternary "Deployment" "StatefulSet" }}
metadata:
  name: {{ $name }}
spec:
  replicas: {{ int $values.replicas }}
  {{- if not $isProxy }}
  serviceName: {{ $name }}
  # This applies to starting and scaling. An upgrade still replaces one pod at a time.
  podManagementPolicy: Parallel
  {{- end }}
  selector:
    matchLabels:
      {{- include "hulse.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "hulse.selector" . | nindent 8 }}
        app.kubernetes.io/name: hulse
      annotations:
        checksum/config: {{ .config | toJson | sha256sum | quote }}
    spec:
      {{- include "hulse.pod" (dict "root" .root "user" 10000) | nindent 6 }}
      {{- include "hulse.scheduling" . | trim | nindent 6 }}
      initContainers:
        # Waits for the metadata store, and sets the cluster up if no other pod has.
        - name: initialize
          {{- include "hulse.container" .root | nindent 10 }}
          args: {{ toJson .initialize }}
          resources: {{ include "hulse.resources" $values }}
          volumeMounts:
            {{- include "hulse.mounts" $secrets | nindent 12 }}
      containers:
        - name: {{ .component }}
          {{- include "hulse.container" .root | nindent 10 }}
          args:
            - {{ .component }}
            - --conf=/etc/hulse/{{ .component }}.conf
            {{- if eq .component "node" }}
            - --data-dir=/data/node
            {{- end }}
            {{- if has .component (list "node" "broker" "bookie") }}
            - --memory-limit={{ include "hulse.memoryLimit" $values }}
            {{- end }}
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- include "hulse.addresses" (dict "config" .config "advertised" $advertised) | nindent 12 }}
            {{- range concat .root.Values.env ($values.env | default list) }}
            - {{ toJson . }}
            {{- end }}
          ports:
            {{- include "hulse.containerPorts" .ports | trim | nindent 12 }}
          {{- .probes | nindent 10 }}
          resources: {{ include "hulse.resources" $values }}
          volumeMounts:
            {{- if $values.storage }}
            - { name: data, mountPath: /data }
            {{- end }}
            {{- include "hulse.mounts" $secrets | nindent 12 }}
      volumes:
        {{- include "hulse.volumes" (dict "name" $name "secrets" $secrets) | nindent 8 }}
  {{- with $values.storage }}
  {{- include "hulse.claim" . | nindent 2 }}
  {{- end }}
{{- end -}}

{{/* Three quarters of a quantity in Mi or Gi, in megabytes: the heap of a JVM that is given this much memory. */}}
{{- define "hulse.heapMegabytes" -}}
{{ mulf (regexFind "^[0-9.]+" .) (hasSuffix "Gi" . | ternary 768 0.75) | int }}
{{- end -}}
