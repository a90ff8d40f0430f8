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

{{/* The id of the bookie in the pod whose name is `pod`. Also takes `config`. */}}
{{- define "hulse.bookieId" -}}
{{- if or .config.bookieId .config.advertisedAddress -}}
{{- fail "with the key bookieId or advertisedAddress, the chart does not know the ids of the bookies. Assign their racks yourself instead of setting zones.enabled, and run `hulse node remove` and `kubectl scale` before you lower node.replicas" -}}
{{- end -}}
{{ .pod }}.{{ include "hulse.domain" . }}:{{ int (.config.bookiePort | default 3181) }}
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
{{- with include "hulse.zoneLabel" .root }}
topologySpreadConstraints:
  - topologyKey: {{ quote . }}
    maxSkew: 1
    nodeTaintsPolicy: Honor
    whenUnsatisfiable: {{ empty $values.storage | ternary "ScheduleAnyway" "DoNotSchedule" }}
    labelSelector:
      matchLabels:
        {{- include "hulse.selector" $ | nindent 8 }}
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
{{- $isProxy := eq .component "proxy" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  {{ .component }}.conf: {{ include "hulse.confOfPod" (dict "root" .root "config" .config "index" 0) | toJson }}
  {{- if eq .component (include "hulse.server" .root) }}
  client.conf: {{ include "hulse.clientConf" (dict "root" .root "config" .config "ports" .ports "host" (print "${POD_NAME}." (include "hulse.domain" .))) | toJson }}
  {{- if include "hulse.nodePorts" .root | fromJson }}
  {{- range until (int $values.replicas) }}
  {{ $name }}-{{ . }}.conf: {{ include "hulse.confOfPod" (dict "root" $.root "config" $.config "index" .) | toJson }}
  {{- end }}
  {{- end }}
  {{- end }}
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
  {{- /* A pod of the present release has waited for DNS before it started. */}}
  minReadySeconds: {{ if include "hulse.isEarlierImage" .root }}{{ add 5 (include "hulse.dnsCacheSeconds" .root) }}{{ else }}5{{ end }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "hulse.selector" . | nindent 6 }}
  template:
    {{- include "hulse.podTemplate" (dict "root" .root "component" .component "text" (include "hulse.componentPod" .)) | nindent 4 }}
  {{- with $values.storage }}
  {{- include "hulse.claim" . | nindent 2 }}
  {{- end }}
{{- end -}}

{{/* Three quarters of a quantity in Mi or Gi, in megabytes: the heap of a JVM that is given this much memory. */}}
{{- define "hulse.heapMegabytes" -}}
{{ mulf (regexFind "^[0-9.]+" .) (hasSuffix "Gi" . | ternary 768 0.75) | int }}
{{- end -}}
