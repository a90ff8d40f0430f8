{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor }}
{{- $isCluster := ne .Values.mode "standalone" }}
{{- $cluster := .Values.config.clusterName | default "standalone" }}
{{- if $isCluster }}
{{- $cluster = (get .Values (include "hulse.server" .)).config.clusterName | default .Values.clusterName | default .Release.Name }}
{{- end }}
{{- /* Bookies do not know the name of their cluster, and the name of a pod outlasts its address. */}}
{{- $relabelings := list
  (dict "targetLabel" "cluster" "replacement" (toString $cluster))
  (dict "targetLabel" "instance" "sourceLabels" (list "__meta_kubernetes_pod_name"))
}}
{{- $web := dict "port" "http" "path" "/metrics/" }}
{{- if (.Values.tls).enabled }}
{{- $trust := dict "serverName" (printf "%s.%s.svc" .Release.Name .Release.Namespace) "ca" (dict "secret" (dict "name" .Values.tls.secret "key" "ca.crt")) }}
{{- $web = merge (dict "port" "https" "scheme" "https" "tlsConfig" $trust) $web }}
{{- end }}
{{- $config := .Values.config }}
{{- if $isCluster }}{{ $config = (get .Values (include "hulse.server" .)).config }}{{ end }}
{{- $hasCredentials := pick ($monitoring.webEndpoint | default dict) "authorization" "basicAuth" "bearerTokenSecret" "oauth2" }}
{{- if and (.Values.authentication).enabled (not $hasCredentials) (ne (include "hulse.value" ($config).authenticateMetricsEndpoint) "false") }}
{{- fail "with authentication, monitoring.podMonitor needs a token: set monitoring.webEndpoint.authorization.credentials to the name and key of a Secret with the token of one of readOnlyRoles, or set the key authenticateMetricsEndpoint to false" }}
{{- end }}
{{- $endpoints := list (merge (deepCopy $monitoring.webEndpoint) $web) }}
{{- if eq .Values.mode "cluster" }}
{{- $endpoints = append $endpoints (merge (deepCopy $monitoring.bookieEndpoint) (dict "port" "metrics" "path" "/metrics")) }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson $monitoring.labels }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/instance: {{ quote .Release.Name }}
      app.kubernetes.io/name: hulse
  podMetricsEndpoints:
    {{- /* Without honorLabels, the Kubernetes namespace would replace Pulsar's in the label `namespace`. */}}
    {{- range $endpoints }}
    - {{ merge . (dict "honorLabels" true "relabelings" $relabelings) | toJson }}
    {{- end }}
{{- end }}

{{- /*
The pods that must exist, so that HulseServerDown can tell one that is pending from one that was removed on purpose.
The alert rules may be those of another release. The Prometheus Operator names a job after its PodMonitor.
*/}}
{{- $expected := list }}
{{- if eq .Values.mode "standalone" }}
{{- $expected = list (print .Release.Name "-0") }}
{{- else }}
{{- range $component := eq .Values.mode "nodes" | ternary (list "node") (list "broker" "bookie") }}
{{- range until (int (get $.Values $component).replicas) }}
{{- $expected = append $expected (printf "%s-%s-%d" $.Release.Name $component .) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $monitoring.podMonitor $expected (or $monitoring.alerts (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/PrometheusRule")) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}-servers
  labels: {{ toJson $monitoring.labels }}
spec:
  groups:
    - name: hulse-expected-servers
      rules:
        {{- range $expected }}
        - record: hulse:server_expected
          expr: vector(1)
          labels: {{ dict "job" (printf "%s/%s" $.Release.Namespace $.Release.Name) "instance" . | toJson }}
        {{- end }}
{{- end }}

{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson $monitoring.labels }}
spec: {{ .Files.Get "monitoring/alerts.yaml" | fromYaml | toJson }}
{{- end }}

{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboard
  labels:
    grafana_dashboard: "1"
data:
  hulse.json: {{ .Files.Get "monitoring/dashboard.json" | toJson }}
{{- end }}
