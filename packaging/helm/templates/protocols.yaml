{{- /* The proxy carries only Pulsar's protocols, so the others have Services that lead to the brokers. */}}
{{- if ne .Values.mode "standalone" }}
{{- $server := include "hulse.server" . }}
{{- $self := dict "root" . "component" $server }}
{{- $config := include "hulse.switchedKeys" $self | fromYaml }}
{{- range $key, $value := (get .Values $server).config }}{{ $_ := set $config $key $value }}{{ end }}
{{- $ports := include "hulse.protocolPorts" $config | fromYaml }}
{{- $service := (.Values.protocols).service | default dict }}
{{- $domain := (.Values.protocols).externalDomain }}
{{- $shared := print .Release.Name "-protocols" }}
{{- $names := list $shared }}
{{- /* Clients of Kafka and RocketMQ are sent on to a particular broker. */}}
{{- if $domain }}
{{- range until (int (get .Values $server).replicas) }}{{ $names = append $names (printf "%s-%s-%d" $.Release.Name $server .) }}{{ end }}
{{- end }}
{{- range $name := empty $ports | ternary list $names }}
{{- $annotations := deepCopy ($service.annotations | default dict) }}
{{- with $domain }}{{ $_ := set $annotations "external-dns.alpha.kubernetes.io/hostname" (print $name "." .) }}{{ end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  annotations: {{ toJson $annotations }}
spec:
  type: {{ $service.type | default "ClusterIP" }}
  selector:
    {{- include "hulse.selector" $self | nindent 4 }}
    {{- if ne $name $shared }}
    statefulset.kubernetes.io/pod-name: {{ $name }}
    {{- end }}
  ports:
    {{- include "hulse.servicePorts" $ports | trim | nindent 4 }}
{{- end }}
{{- end }}
