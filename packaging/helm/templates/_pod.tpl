{{/* The pod of a component in the modes `cluster` and `nodes`. These take the same as "hulse.component". */}}

{{- define "hulse.componentPod" -}}
{{- $values := get .root.Values .component -}}
{{- $name := printf "%s-%s" .root.Release.Name .component -}}
{{- $secrets := include "hulse.secrets" . | fromJsonArray -}}
{{- $isServer := eq .component (include "hulse.server" .root) -}}
{{- $isCurrent := not (include "hulse.isEarlierImage" .root) -}}
{{- $isRestoring := .root.Values.metadata.restoring -}}
{{- $zoneLabel := and (has .component (list "node" "bookie")) (include "hulse.zoneLabel" .root) -}}
metadata:
  labels:
    {{- include "hulse.selector" . | nindent 4 }}
    app.kubernetes.io/name: hulse
  annotations:
    checksum/config: {{ .config | toJson | sha256sum | quote }}
    # Without this, each `kubectl exec` prints a line about the init containers.
    kubectl.kubernetes.io/default-container: {{ .component }}
spec:
  {{- include "hulse.pod" (dict "root" .root "user" 10000) | nindent 2 }}
  {{- include "hulse.scheduling" . | trim | nindent 2 }}
  {{- if not $isRestoring }}
  initContainers:
    # Waits for the metadata store, and sets the cluster up if no other pod has.
    - name: initialize
      {{- include "hulse.container" .root | nindent 6 }}
      args: {{ toJson .initialize }}
      resources: {{ include "hulse.resources" $values }}
      volumeMounts:
        {{- include "hulse.mounts" $secrets | nindent 8 }}
    {{- if and $isCurrent (has .component (list "node" "broker" "bookie")) }}
    # A new pod has a new address, and must get neither topics nor ledgers while DNS caches have the old one.
    - name: prepare
      {{- include "hulse.container" .root | nindent 6 }}
      args:
        - prepare-pod
        - --wait={{ include "hulse.dnsCacheSeconds" .root }}
      {{- if $zoneLabel }}
        - --bookie={{ include "hulse.bookieId" (set (pick . "root" "component" "config") "pod" "$(POD_NAME)") }}
        - --label={{ $zoneLabel }}
        - --host-url=https://kubernetes.default.svc/api/v1/nodes/$(HOST_NAME)
        - --account=/account
        {{- range .initialize }}
        {{- if hasPrefix "--metadata-store" . }}
        - {{ quote . }}
        {{- end }}
        {{- end }}
      env:
        - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
        - { name: HOST_NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
      volumeMounts:
        - { name: account, mountPath: /account, readOnly: true }
        {{- include "hulse.mounts" $secrets | nindent 8 }}
      {{- end }}
      resources: {{ include "hulse.resources" $values }}
    {{- end }}
    {{- if and $isCurrent (eq .component "node") }}
    # Kubernetes keeps the volume of a node that was removed.
    - name: reset
      {{- include "hulse.container" .root | nindent 6 }}
      args: [node, reset, --conf=/etc/hulse/node.conf, --data-dir=/data/node]
      env:
        {{- include "hulse.variables" . | nindent 8 }}
      resources: {{ include "hulse.resources" $values }}
      volumeMounts:
        - { name: data, mountPath: /data }
        {{- include "hulse.mounts" $secrets | nindent 8 }}
    {{- end }}
  {{- end }}
  containers:
    - name: {{ .component }}
      {{- include "hulse.container" .root | nindent 6 }}
      {{- if and $isRestoring (not (has .component (list "node" "bookie"))) }}
      # No server runs, but the tools find its files here.
      args: [prepare-pod, --wait=31536000]
      {{- else }}
      args:
        - {{ .component }}
        - --conf=/etc/hulse/{{ if and $isServer (include "hulse.nodePorts" .root | fromJson) }}$(POD_NAME){{ else }}{{ .component }}{{ end }}.conf
        {{- if eq .component "node" }}
        - --data-dir=/data/node
        {{- end }}
        {{- if has .component (list "node" "broker" "bookie") }}
        - --memory-limit={{ include "hulse.memoryLimit" $values }}
        {{- end }}
        {{- if $isRestoring }}
        - --without-metadata
        {{- end }}
      {{- end }}
      env:
        {{- include "hulse.variables" . | nindent 8 }}
      {{- if and (or $isServer (eq .component "proxy")) (semverCompare ">=1.30-0" .root.Capabilities.KubeVersion.Version) }}
      # The Services stop sending new connections here before the server stops.
      lifecycle: { preStop: { sleep: { seconds: 5 } } }
      {{- end }}
      ports:
        {{- include "hulse.containerPorts" .ports | trim | nindent 8 }}
      {{- if not $isRestoring }}
      {{- .probes | nindent 6 }}
      {{- end }}
      resources: {{ include "hulse.resources" $values }}
      volumeMounts:
        {{- if $values.storage }}
        - { name: data, mountPath: /data }
        {{- end }}
        {{- include "hulse.mounts" $secrets | nindent 8 }}
  volumes:
    {{- include "hulse.volumes" (dict "name" $name "secrets" $secrets) | nindent 4 }}
    {{- if $zoneLabel }}
    # Only the container `prepare` gets the token of the service account.
    - name: account
      projected:
        sources:
          - serviceAccountToken: { path: token, expirationSeconds: 600 }
          - configMap: { name: kube-root-ca.crt }
    {{- end }}
{{- end -}}

{{/* The variables of a server, and of the commands that read its configuration. */}}
{{- define "hulse.variables" -}}
{{- $isProxy := eq .component "proxy" -}}
{{- /* A proxy advertises no address, and would warn about the one that the image sets. */ -}}
{{- $advertised := $isProxy | ternary "" (printf "$(POD_NAME).%s" (include "hulse.domain" .)) -}}
- { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
{{ include "hulse.addresses" (dict "config" .config "advertised" $advertised) }}
{{- if eq .component (include "hulse.server" .root) }}
{{- if include "hulse.nodePorts" .root | fromJson }}
- { name: HOST_IP, valueFrom: { fieldRef: { fieldPath: status.hostIP } } }
{{- end }}
{{- if not (include "hulse.isEarlierImage" .root) }}
- { name: PULSAR_CLIENT_CONF, value: /etc/hulse/client.conf }
{{- end }}
{{- end }}
{{- range concat .root.Values.env ((get .root.Values .component).env | default list) }}
- {{ toJson . }}
{{- end }}
{{- end -}}
