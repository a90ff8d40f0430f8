{{- /* The proxy carries only Pulsar's protocols, so the others have Services that lead to the brokers. */}}
{{- if ne .Values.mode "standalone" }}
{{- $server := include "hulse.server" . }}
{{- $self := dict "root" . "component" $server }}
{{- $config := include "hulse.switchedKeys" $self | fromYaml }}
{{- range $key, $value := (get .Values $server).config }}{{ $_ := set $config $key $value }}{{ end }}
{{- $ports := include "hulse.protocolPorts" $config | fromYaml }}
{{- $nodePorts := include "hulse.nodePorts" . | fromJson }}
{{- $services := list (dict "name" (print .Release.Name "-protocols")) }}
{{- /* Clients of Kafka and RocketMQ are sent on to a particular broker. */}}
{{- if or (.Values.protocols).externalDomain $nodePorts }}
{{- range until (int (get .Values $server).replicas) }}
{{- $services = append $services (dict "name" (printf "%s-%s-%d" $.Release.Name $server .) "index" . "nodePorts" $nodePorts) }}
{{- end }}
{{- end }}
{{- range empty $ports | ternary list $services }}
{{- $text := include "hulse.protocolService" (set (set (set . "root" $) "component" $server) "ports" $ports) }}
---
{{ include "hulse.overlaid" (dict "text" $text "overlays" (list (($.Values.protocols).service).template)) }}
{{- end }}
{{- end }}

{{- /* Takes `root`, `component`, `name` and `ports`, and for a single broker `index` and `nodePorts`. */}}
{{- define "hulse.protocolService" -}}
{{- $service := (.root.Values.protocols).service | default dict -}}
{{- $annotations := deepCopy ($service.annotations | default dict) -}}
{{- with (.root.Values.protocols).externalDomain }}{{ $_ := set $annotations "external-dns.alpha.kubernetes.io/hostname" (print $.name "." .) }}{{ end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  annotations: {{ toJson $annotations }}
spec:
  type: {{ if .nodePorts }}NodePort{{ else }}{{ $service.type | default "ClusterIP" }}{{ end }}
  selector:
    {{- include "hulse.selector" . | nindent 4 }}
  {{- if hasKey . "index" }}
    statefulset.kubernetes.io/pod-name: {{ .name }}
  # A broker has topics also while it catches up or leaves.
  publishNotReadyAddresses: true
  {{- end }}
  ports:
    {{- range $name, $first := .nodePorts }}
    {{- $port := get (dict "kafka" 9094 "rocketmq" 9878) $name }}
    - { name: {{ $name }}-{{ $port }}, port: {{ $port }}, nodePort: {{ add $first $.index }} }
    {{- else }}
    {{- include "hulse.servicePorts" .ports | trim | nindent 4 }}
    {{- end }}
{{- end }}
