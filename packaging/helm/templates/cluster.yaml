{{- if ne .Values.mode "standalone" }}
{{- $server := include "hulse.server" . }}
{{- $hasNodes := eq $server "node" }}
{{- if .Values.config }}
{{- fail "`config` is for mode standalone: use broker.config, bookie.config and proxy.config, or node.config in mode nodes" }}
{{- end }}
{{- $clusterName := .Values.clusterName | default .Release.Name }}
{{- $url := include "hulse.metadataUrl" . }}

{{- /* The keys of each component: the chart's, and then the user's. */}}
{{- $broker := dict "clusterName" $clusterName "metadataStoreUrl" $url }}
{{- /* The first node that starts must not confirm a message alone. */}}
{{- if and $hasNodes (gt (int (.Values.node).replicas) 1) }}{{ $_ := set $broker "managedLedgerDefaultAckQuorum" 2 }}{{ end }}
{{- $proxy := dict "metadataStoreUrl" $url }}
{{- $bookie := dict
  "metadataServiceUri" (print "metadata-store:" $url)
  "journalDirectories" "/data/bookie"
  "ledgerDirectories" "/data/bookie"
  "statsProviderClass" "org.apache.bookkeeper.stats.prometheus.PrometheusMetricsProvider"
}}
{{- range $component, $config := dict $server $broker "proxy" $proxy "bookie" $bookie }}
{{- range $key, $value := include "hulse.switchedKeys" (dict "root" $ "component" $component) | fromYaml }}{{ $_ := set $config $key $value }}{{ end }}
{{- end }}
{{- $autorecovery := deepCopy $bookie }}
{{- range list
  (list $broker (get .Values $server).config)
  (list $proxy .Values.proxy.config)
  (list $bookie .Values.bookie.config)
  (list $autorecovery .Values.bookie.config)
  (list $autorecovery .Values.autorecovery.config)
}}
{{- $config := first . }}
{{- with include "hulse.metadataConfigPath" $ }}{{ $_ := set $config "metadataStoreConfigPath" . }}{{ end }}
{{- range $key, $value := last . }}{{ $_ := set $config $key $value }}{{ end }}
{{- end }}

{{- $ensemble := int ($broker.managedLedgerDefaultEnsembleSize | default 2) }}
{{- if and (not $hasNodes) (lt (int .Values.bookie.replicas) $ensemble) }}
{{- fail (printf "a ledger needs %d bookies: raise bookie.replicas, or lower managedLedgerDefaultEnsembleSize and the quorums in broker.config" $ensemble) }}
{{- end }}

{{- $brokerPorts := include "hulse.ports" (dict "config" $broker "key" "brokerServicePort") | fromYaml }}
{{- $proxyPorts := include "hulse.ports" (dict "config" $proxy "key" "servicePort") | fromYaml }}
{{- $hasProxy := gt (int .Values.proxy.replicas) 0 }}
{{- $clientPorts := $hasProxy | ternary $proxyPorts $brokerPorts }}

{{- $host := printf "%s.%s.svc.%s" .Release.Name .Release.Namespace .Values.clusterDomain }}
{{- $initialize := list "initialize-cluster-metadata" "--only-if-new" (print "--cluster=" $clusterName) (print "--metadata-store=" $url) }}
{{- $initialize = append $initialize (printf "--web-service-url=http://%s:%d" $host (int ($clientPorts.http | default 8080))) }}
{{- range $name, $option := dict "https" "--web-service-url-tls=https" "pulsar" "--broker-service-url=pulsar" "pulsar-tls" "--broker-service-url-tls=pulsar+ssl" }}
{{- with get $clientPorts $name }}{{ $initialize = append $initialize (printf "%s://%s:%d" $option $host (int .)) }}{{ end }}
{{- end }}
{{- range $key, $option := dict "metadataStoreConfigPath" "--metadata-store-config-path" "configurationMetadataStoreUrl" "--configuration-metadata-store" "configurationStoreConfigPath" "--configuration-metadata-store-config-path" }}
{{- with get $broker $key }}{{ $initialize = append $initialize (print $option "=" .) }}{{ end }}
{{- end }}

{{ include "hulse.clientService" (dict "root" . "ports" $clientPorts "selector" (include "hulse.selector" (dict "root" . "component" ($hasProxy | ternary "proxy" $server)))) }}
{{ include "hulse.ingress" (dict "root" . "config" $broker "ports" $clientPorts) }}
{{- if $hasNodes }}
{{ include "hulse.removals" (dict "root" . "config" $broker) }}
{{- end }}

{{- range $component, $config := dict $server $broker "proxy" $proxy }}
{{- if or $hasProxy (eq $component $server) }}
{{- $ports := eq $component $server | ternary $brokerPorts $proxyPorts }}
{{- $probes := include "hulse.webProbes" (dict "config" $config "ports" $ports "isNode" (eq $component "node")) }}
---
{{ include "hulse.component" (dict "root" $ "initialize" $initialize "component" $component "config" $config "ports" $ports "probes" $probes) }}
{{- end }}
{{- end }}

{{- if and $hasNodes .Values.networkPolicy }}
---
{{ include "hulse.networkPolicy" (dict "root" . "component" "node" "open" (keys $brokerPorts | sortAlpha)) }}
{{- end }}

{{- range $component, $config := $hasNodes | ternary dict (dict "bookie" $bookie "autorecovery" $autorecovery) }}
{{- /* The metrics are served once a bookie is registered. The admin API is off by default. */}}
{{- $ports := dict "metrics" ($config.prometheusStatsHttpPort | default 8000) }}
{{- $check := "httpGet: { path: /metrics, port: metrics }" }}
{{- if eq (include "hulse.value" $config.httpServerEnabled) "true" }}
{{- $ports = dict "admin" ($config.httpServerPort | default 8080) }}
{{- $check = eq (include "hulse.value" $config.httpServerTlsEnable) "true" | ternary "tcpSocket: { port: admin }" "httpGet: { path: /heartbeat, port: admin }" }}
{{- end }}
{{- if eq $component "bookie" }}{{ $_ := set $ports "bookie" ($config.bookiePort | default 3181) }}{{ end }}
{{- $ready := $check }}
{{- if and (eq $component "bookie") (not (include "hulse.isEarlierImage" $)) }}{{ $ready = regexReplaceAll "/metrics|/heartbeat" $check "/api/v1/bookie/is_ready" }}{{ end }}
{{- $probes := include "hulse.probes" (dict "ready" $ready "alive" $check) }}
---
{{ include "hulse.component" (dict "root" $ "initialize" $initialize "component" $component "config" $config "ports" $ports "probes" $probes) }}
{{- if $.Values.networkPolicy }}
---
{{ include "hulse.networkPolicy" (dict "root" $ "component" $component) }}
{{- end }}
{{- end }}
{{- end }}
