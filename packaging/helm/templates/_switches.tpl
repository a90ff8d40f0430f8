{{/* What the values `authentication`, `tls`, `protocols`, `zones` and `dnsCacheSeconds` stand for. They are absent after --reuse-values. */}}

{{/* Takes the root. */}}
{{- define "hulse.dnsCacheSeconds" -}}
{{ hasKey .Values "dnsCacheSeconds" | ternary .Values.dnsCacheSeconds 30 | int }}
{{- end -}}

{{/* The label of a host that names its zone, or nothing. Takes the root. */}}
{{- define "hulse.zoneLabel" -}}
{{ if (.Values.zones).enabled }}{{ .Values.zones.label | default "topology.kubernetes.io/zone" }}{{ end }}
{{- end -}}

{{/* The first broker's node port for each protocol that has one, as a JSON object. Takes the root. */}}
{{- define "hulse.nodePorts" -}}
{{- $found := dict -}}
{{- range $name, $port := pick ((.Values.protocols).nodePorts | default dict) "kafka" "rocketmq" -}}
  {{- if $port -}}
    {{- if or (not (get $.Values.protocols $name)) $.Values.protocols.externalDomain (eq $.Values.mode "standalone") -}}
      {{- fail (printf "protocols.nodePorts.%s needs protocols.%s and mode nodes or cluster, and excludes protocols.externalDomain" $name $name) -}}
    {{- end -}}
    {{- $_ := set $found $name (int $port) -}}
  {{- end -}}
{{- end -}}
{{- if eq (len $found) 2 -}}
  {{- $servers := int (get .Values (include "hulse.server" .)).replicas -}}
  {{- if lt (sub (max $found.kafka $found.rocketmq) (min $found.kafka $found.rocketmq)) $servers -}}
    {{- fail (printf "each broker takes a node port of its own: set protocols.nodePorts.kafka and .rocketmq at least %d apart" $servers) -}}
  {{- end -}}
{{- end -}}
{{ toJson $found }}
{{- end -}}

{{/* The configuration file of the pod number `index`, in which `<PORT+N>` is its node port. Also takes `root` and `config`. */}}
{{- define "hulse.confOfPod" -}}
{{- $text := include "hulse.properties" .config | trim -}}
{{- range include "hulse.nodePorts" .root | fromJson }}{{ $text = replace (printf "<%d+N>" (int .)) (add . $.index | toString) $text }}{{ end -}}
{{ $text }}
{{- end -}}

{{/* The keys of a component as YAML. Takes `root` and `component`, which may be "standalone". */}}
{{- define "hulse.switchedKeys" -}}
{{- $values := .root.Values -}}
{{- /* Unknown values come first, because they explain why a Secret is not named. */ -}}
{{- $_ := include "hulse.ignoredValues" .root -}}
{{- $isBroker := has .component (list "standalone" "node" "broker") -}}
{{- if ($values.tls).enabled }}
{{ include "hulse.tlsKeys" . }}
{{- end }}
{{- /* A proxy passes each client's token on to the brokers. */}}
{{- if and $isBroker ($values.authentication).enabled }}
{{ include "hulse.authenticationKeys" $values.authentication }}
{{- end }}
{{- /* The probes of a bookie read its metrics, which name no tenant and no topic. */}}
{{- if and (eq .component "bookie") ($values.authentication).enabled }}
bookieAuthenticationEnabled: true
authenticateMetricsEndpoint: false
{{- end }}
{{- if include "hulse.zoneLabel" .root }}
{{- if $isBroker }}
bookkeeperClientMinNumRacksPerWriteQuorum: 3
{{- end }}
{{- if has .component (list "node" "bookie") }}
minNumRacksPerWriteQuorum: 3
{{- end }}
{{- end }}
{{- if and $isBroker $values.protocols }}
{{ include "hulse.protocolKeys" . }}
{{- end }}
{{- end -}}

{{/* The Secrets that a component mounts, as a JSON array. Takes `root` and `component`. */}}
{{- define "hulse.secrets" -}}
{{- $values := .root.Values -}}
{{- $secrets := $values.secrets | default list -}}
{{- if ne .component "standalone" }}{{ $secrets = concat $secrets ((get $values .component).secrets | default list) }}{{ end -}}
{{- if ($values.tls).enabled }}{{ $secrets = append $secrets $values.tls.secret }}{{ end -}}
{{- if and ($values.authentication).enabled (has .component (list "standalone" "node" "broker")) -}}
{{- $secrets = append $secrets $values.authentication.secret -}}
{{- end -}}
{{- with include "hulse.etcdSecret" .root }}{{ $secrets = append $secrets . }}{{ end -}}
{{ uniq $secrets | toJson }}
{{- end -}}

{{- define "hulse.authenticationKeys" -}}
{{- $files := print "file:///secrets/" (required "authentication.enabled needs authentication.secret, the name of a Secret with secret.key or public.key, and broker.token" .secret) -}}
authenticationEnabled: true
authenticationProviders: org.apache.pulsar.broker.authentication.AuthenticationProviderToken
{{- if .publicKey }}
tokenPublicKey: {{ print $files "/public.key" | quote }}
{{- else }}
tokenSecretKey: {{ print $files "/secret.key" | quote }}
{{- end }}
authorizationEnabled: true
superUserRoles: {{ .superUsers | default (list "admin") | toJson }}
brokerClientAuthenticationPlugin: org.apache.pulsar.client.impl.auth.AuthenticationToken
brokerClientAuthenticationParameters: {{ print $files "/broker.token" | quote }}
{{- end -}}

{{- define "hulse.tlsKeys" -}}
{{- $files := print "/secrets/" (required "tls.enabled needs tls.secret, the name of a Secret with tls.crt, tls.key and ca.crt" .root.Values.tls.secret) -}}
{{- $certificate := print $files "/tls.crt" | quote -}}
{{- $key := print $files "/tls.key" | quote -}}
{{- $authority := print $files "/ca.crt" | quote -}}
{{- if has .component (list "node" "bookie") }}
tlsProviderFactoryClass: org.apache.bookkeeper.tls.TLSContextFactory
tlsKeyStoreType: PEM
tlsCertificatePath: {{ $certificate }}
tlsKeyStore: {{ $key }}
clientTrustStore: {{ $authority }}
onlySecureClientsAllowed: true
{{- end }}
{{- if ne .component "bookie" }}
{{- $port := eq .component "proxy" | ternary "servicePort" "brokerServicePort" }}
{{ $port }}: ""
{{ $port }}Tls: 6651
webServicePort: ""
webServicePortTls: 8443
tlsCertificateFilePath: {{ $certificate }}
tlsKeyFilePath: {{ $key }}
{{- end }}
{{- if eq .component "proxy" }}
tlsEnabledWithBroker: true
brokerClientTrustCertsFilePath: {{ $authority }}
{{- else if has .component (list "node" "broker") }}
brokerClientTlsEnabled: true
brokerClientTrustCertsFilePath: {{ $authority }}
bookkeeperTLSClientAuthentication: true
bookkeeperTLSTrustCertsFilePath: {{ $authority }}
{{- end }}
{{- end -}}

{{/* A port that is bound to all addresses is advertised with advertisedAddress. The server expands ${POD_NAME}. */}}
{{- define "hulse.protocolKeys" -}}
{{- $protocols := .root.Values.protocols -}}
{{- $hasTls := not (empty (.root.Values.tls).enabled) -}}
{{- $ssl := $hasTls | ternary "+ssl" "" -}}
{{- $internal := print "${POD_NAME}." (include "hulse.domain" .) -}}
{{- $external := dict -}}
{{- with $protocols.externalDomain }}{{ $external = dict "kafka" (print "${POD_NAME}." . ":9094") "rocketmq" (print "${POD_NAME}." . ":9878") }}{{ end -}}
{{- range $name, $port := include "hulse.nodePorts" .root | fromJson -}}
{{- $_ := set $external $name (printf "%s:<%d+N>" ($protocols.nodePorts.host | default "${HOST_IP}") (int $port)) -}}
{{- end -}}
{{- if and $protocols.externalDomain (eq .component "standalone") -}}
{{- fail "protocols.externalDomain is for mode cluster: use config.advertisedAddress" -}}
{{- end -}}
{{- if $protocols.kafka }}
{{- $security := print (empty (.root.Values.authentication).enabled | ternary "" "SASL_") ($hasTls | ternary "SSL" "PLAINTEXT") }}
{{- $port := $hasTls | ternary 9093 9092 }}
kafkaListeners: {{ $security }}://0.0.0.0:{{ $port }}{{ if $external.kafka }},EXTERNAL://0.0.0.0:9094
kafkaProtocolMap: EXTERNAL:{{ $security }}
kafkaAdvertisedListeners: {{ printf "%s://%s:%d,EXTERNAL://%s" $security $internal $port $external.kafka | quote }}
{{- end }}
{{- end }}
{{- if $protocols.mqtt }}
mqttListeners: mqtt{{ $ssl }}://0.0.0.0:{{ $hasTls | ternary 8883 1883 }}
{{- end }}
{{- if $protocols.amqp }}
amqpListeners: amqp{{ $ssl }}://0.0.0.0:{{ $hasTls | ternary 5671 5672 }}
{{- end }}
{{- if $protocols.rocketmq }}
rocketmqListeners: rocketmq{{ $ssl }}://0.0.0.0:{{ $hasTls | ternary 9877 9876 }}{{ if $external.rocketmq }},rocketmq{{ $ssl }}://0.0.0.0:9878
rocketmqListenerPortMap: "9878:rocketmq"
{{- /* Pulsar's clients are given the first of these. */}}
{{- $pulsar := get ((get .root.Values .component).config | default dict) ($hasTls | ternary "brokerServicePortTls" "brokerServicePort") | default ($hasTls | ternary 6651 6650) }}
advertisedListeners: {{ printf "internal:pulsar%s://%s:%d,rocketmq:pulsar%s://%s" $ssl $internal (int $pulsar) $ssl $external.rocketmq | quote }}
{{- end }}
{{- end }}
{{- end -}}
