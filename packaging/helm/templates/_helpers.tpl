{{/* A configuration value as text. Helm reads every number as a float, which it would print as 1.048576e+07. */}}
{{- define "hulse.value" -}}
{{- if kindIs "invalid" . -}}
{{- else if kindIs "string" . -}}
{{ . }}
{{- else if kindIs "slice" . -}}
{{ range $index, $item := . }}{{ if $index }},{{ end }}{{ include "hulse.value" $item }}{{ end }}
{{- else -}}
{{ toJson . }}
{{- end -}}
{{- end -}}

{{/* A map of keys as a Java properties file. The two addresses are left to "hulse.addresses". */}}
{{- define "hulse.properties" -}}
{{- range $key, $value := omit . "advertisedAddress" "bindAddress" }}
{{ $key }}={{ include "hulse.value" $value | replace "\\" "\\\\" | replace "\n" "\\n" }}
{{- end }}
{{- end -}}

{{/* The client.conf with which the tools in a pod act as its server does. Takes `root`, `config`, `ports`, and `host` for TLS. */}}
{{- define "hulse.clientConf" -}}
{{- $conf := dict
  "authPlugin" .config.brokerClientAuthenticationPlugin
  "authParams" .config.brokerClientAuthenticationParameters
  "tlsTrustCertsFilePath" .config.brokerClientTrustCertsFilePath
-}}
{{- if not $conf.authParams }}{{ $_ := unset $conf "authPlugin" }}{{ end -}}
{{- if (.root.Values.tls).enabled }}{{ $_ := set $conf "tlsTrustCertsFilePath" ($conf.tlsTrustCertsFilePath | default (printf "/secrets/%s/ca.crt" .root.Values.tls.secret)) }}{{ end -}}
{{- with .ports.https }}{{ $_ := set $conf "webServiceUrl" (printf "https://%s:%d" $.host (int .)) }}{{ end -}}
{{- with .ports.http }}{{ $_ := set $conf "webServiceUrl" (printf "http://localhost:%d" (int .)) }}{{ end -}}
{{- with get .ports "pulsar-tls" }}{{ $_ := set $conf "brokerServiceUrl" (printf "pulsar+ssl://%s:%d" $.host (int .)) }}{{ end -}}
{{- with .ports.pulsar }}{{ $_ := set $conf "brokerServiceUrl" (printf "pulsar://localhost:%d" (int .)) }}{{ end -}}
{{ include "hulse.properties" $conf | trim }}
{{- end -}}

{{/* Not empty if the image's tag names a release that lacks the commands of the init containers. Takes the root. */}}
{{- define "hulse.isEarlierImage" -}}
{{ include "hulse.value" .Values.image.tag | regexFind "^v?0\\.[0-6]\\b" }}
{{- end -}}

{{/*
The variables for the advertised and the bind address. The image sets both, and a variable overrides the file.
Takes `config`, and `advertised`, the default.
*/}}
{{- define "hulse.addresses" -}}
- { name: PULSAR_PREFIX_advertisedAddress, value: {{ .config.advertisedAddress | default .advertised | quote }} }
{{- with .config.bindAddress }}
- { name: PULSAR_PREFIX_bindAddress, value: {{ quote . }} }
{{- end }}
{{- end -}}

{{/*
The open ports of a standalone server, broker or proxy, as a YAML map from name to number.
Takes `config`, and `key`, the key of the port for the binary protocol.
*/}}
{{- define "hulse.ports" -}}
{{- range list (list .key 6650 "pulsar" "pulsar-tls") (list "webServicePort" 8080 "http" "https") }}
{{- $key := first . }}
{{- $plain := include "hulse.value" (get $.config $key) }}
{{- $tls := include "hulse.value" (get $.config (print $key "Tls")) }}
{{- if or $plain (not $tls) (not (hasKey $.config $key)) }}
{{ index . 2 }}: {{ $plain | default (index . 1) }}
{{- end }}
{{- if $tls }}
{{ last . }}: {{ $tls }}
{{- end }}
{{- end }}
{{- if eq .key "brokerServicePort" }}{{ include "hulse.protocolPorts" .config }}{{ end }}
{{- end -}}

{{/* The ports for Kafka, MQTT, AMQP and RocketMQ that other pods can reach, like "hulse.ports". Takes the keys. */}}
{{- define "hulse.protocolPorts" -}}
{{- range $name, $listeners := dict "kafka" (.kafkaListeners | default .listeners) "mqtt" .mqttListeners "amqp" .amqpListeners "rocketmq" .rocketmqListeners }}
{{- range include "hulse.value" $listeners | splitList "," }}
{{- $port := trim . | regexFind ":[0-9]+$" | trimPrefix ":" | int }}
{{- if and $port (not (regexMatch "//(127\\.|localhost:|\\[::1])" .)) }}
{{ $name }}-{{ $port }}: {{ $port }}
{{- end }}
{{- end }}
{{- end }}
{{- if eq (include "hulse.value" .mqttProxyEnabled) "true" }}
mqtt-proxy: {{ .mqttProxyPort | default 5682 }}
{{- if eq (include "hulse.value" .mqttProxyTlsEnabled) "true" }}
mqtt-proxy-tls: {{ .mqttProxyTlsPort | default 5683 }}
{{- end }}
{{- end }}
{{- if eq (include "hulse.value" .amqpProxyEnable) "true" }}
amqp-proxy: {{ .amqpProxyPort | default 5682 }}
{{- end }}
{{- end -}}

{{/*
The check of the probes of a standalone server, broker or proxy. Takes `config` and `ports`.
The kubelet has no client certificate, and a status file that an operator removes must not restart the server.
*/}}
{{- define "hulse.check" -}}
{{- $needsCertificate := eq (include "hulse.value" .config.tlsRequireTrustedClientCertOnConnect) "true" -}}
{{- $port := hasKey .ports "http" | ternary "http" "https" -}}
{{- if or (and (eq $port "https") $needsCertificate) (and .isLiveness .config.statusFilePath) -}}
tcpSocket: { port: {{ $port }} }
{{- else -}}
{{- /* A rollout must not stop the next node while this one lacks replicas. */ -}}
httpGet: { path: {{ if .isNode }}"/status.html?replicas=complete"{{ else if .isLiveness }}/status.html{{ else }}"/status.html?state=serving"{{ end }}, port: {{ $port }}, scheme: {{ upper $port }} }
{{- end -}}
{{- end -}}

{{/* The probes of a container. Takes the checks `ready` and `alive`. */}}
{{- define "hulse.probes" -}}
# After a crash, a server replays the end of its log before it answers.
startupProbe:
  {{ .alive }}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 900
readinessProbe:
  {{ .ready }}
  periodSeconds: 5
  timeoutSeconds: 5
livenessProbe:
  {{ .alive }}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
{{- end -}}

{{/* The probes of a standalone server, broker or proxy. Takes `config` and `ports`. */}}
{{- define "hulse.webProbes" -}}
{{- $alive := include "hulse.check" (dict "config" .config "ports" .ports "isLiveness" true) -}}
{{ include "hulse.probes" (dict "ready" (include "hulse.check" .) "alive" $alive) }}
{{- end -}}

{{- define "hulse.containerPorts" -}}
{{- range $name, $port := . }}
- { name: {{ $name }}, containerPort: {{ int $port }} }
{{- end }}
{{- end -}}

{{- define "hulse.servicePorts" -}}
{{- range $name, $port := . }}
- { name: {{ $name }}, port: {{ int $port }} }
{{- end }}
{{- end -}}

{{/* The Service for clients. Takes `root`, `selector` and `ports`. */}}
{{- define "hulse.clientService" -}}
{{ include "hulse.overlaid" (dict "text" (include "hulse.plainClientService" .) "overlays" (list .root.Values.service.template)) }}
{{- end -}}

{{- define "hulse.plainClientService" -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .root.Release.Name }}
  {{- /* Tools that only render the chart do not show its notes. */}}
  {{- $annotations := deepCopy (.root.Values.service.annotations | default dict) }}
  {{- with include "hulse.ignoredValues" .root }}{{ $_ := set $annotations "hulse/ignored-values" . }}{{ end }}
  {{- with $annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .root.Values.service.type }}
  selector:
    {{- .selector | nindent 4 }}
  ports:
    {{- include "hulse.servicePorts" .ports | trim | nindent 4 }}
{{- end -}}

{{/* The number of bytes of a quantity, which is given as text. */}}
{{- define "hulse.bytes" -}}
{{- $number := regexFind "^[0-9.]+(e[0-9]+)?" . -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- /* Kubernetes writes a size that is not a whole number of bytes, such as 1.1Gi, in thousandths. */ -}}
{{ mulf $number (get (set $units "m" 0.001) (trimPrefix $number .)) | int64 }}
{{- end -}}

{{/*
The memory that a server may plan with. Takes its section of the values.
A quarter of the container's limit is left for the program, its stacks and the kernel's socket buffers.
*/}}
{{- define "hulse.memory" -}}
{{- with include "hulse.value" ((.resources).limits).memory -}}
{{- $mebibytes := divf (mulf (include "hulse.bytes" .) 0.75) 1048576 | int -}}
{{- if lt $mebibytes 64 }}{{ fail (printf "resources.limits.memory is `%s`: expected a quantity of at least 86Mi" .) }}{{ end -}}
{{ $mebibytes }}Mi
{{- else -}}
{{ include "hulse.value" .memory }}
{{- end -}}
{{- end -}}

{{/* The value of --memory-limit. Takes a section of the values. */}}
{{- define "hulse.memoryLimit" -}}
{{ include "hulse.memory" . | replace "Mi" "MB" | replace "Gi" "GB" }}
{{- end -}}

{{/* The resources of a container. Takes a section of the values. As in Kubernetes, a limit is the default request. */}}
{{- define "hulse.resources" -}}
{{- $resources := pick (.resources | default dict) "limits" -}}
{{- $requests := merge dict ((.resources).requests | default dict) ($resources.limits | default dict) (dict "cpu" .cpu "memory" .memory) -}}
{{ set $resources "requests" $requests | toJson }}
{{- end -}}

{{/* The fields that all Hulse containers share. Takes the root. */}}
{{- define "hulse.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (include "hulse.value" .Values.image.tag) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
{{- end -}}

{{/* The fields that all pods share. Takes `root` and `user`. */}}
{{- define "hulse.pod" -}}
terminationGracePeriodSeconds: 90
enableServiceLinks: false
automountServiceAccountToken: false
{{- with .root.Values.serviceAccount }}
{{- if or .create .name }}
serviceAccountName: {{ .name | default $.root.Release.Name | quote }}
{{- end }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: {{ .user }}
  runAsGroup: {{ .user }}
  fsGroup: {{ .user }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* The mounts of the configuration file and of a list of Secrets. */}}
{{- define "hulse.mounts" -}}
- { name: config, mountPath: /etc/hulse }
{{- range $index, $name := . }}
- { name: secret-{{ $index }}, mountPath: /secrets/{{ $name }}, readOnly: true }
{{- end }}
{{- end -}}

{{/* The volumes for "hulse.mounts". Takes `name`, that of the ConfigMap, and `secrets`. */}}
{{- define "hulse.volumes" -}}
- name: config
  configMap: { name: {{ .name }} }
{{- range $index, $name := .secrets }}
- name: secret-{{ $index }}
  secret: { secretName: {{ quote $name }}, defaultMode: 288 } # 0440
{{- end }}
{{- end -}}

{{/* The claim of the volume `data`. Takes a `storage` section of the values. */}}
{{- define "hulse.claim" -}}
volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .className }}
      storageClassName: {{ . }}
      {{- end }}
      resources:
        requests:
          storage: {{ .size }}
{{- end -}}
