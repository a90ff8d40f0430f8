{{/* What the values `authentication`, `tls` and `protocols` stand for. They are absent after --reuse-values. */}}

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
{{- $external := print "${POD_NAME}." $protocols.externalDomain -}}
{{- if and $protocols.externalDomain (eq .component "standalone") -}}
{{- fail "protocols.externalDomain is for mode cluster: use config.advertisedAddress" -}}
{{- end -}}
{{- if $protocols.kafka }}
{{- $security := print (empty (.root.Values.authentication).enabled | ternary "" "SASL_") ($hasTls | ternary "SSL" "PLAINTEXT") }}
{{- $port := $hasTls | ternary 9093 9092 }}
kafkaListeners: {{ $security }}://0.0.0.0:{{ $port }}{{ if $protocols.externalDomain }},EXTERNAL://0.0.0.0:9094
kafkaProtocolMap: EXTERNAL:{{ $security }}
kafkaAdvertisedListeners: {{ printf "%s://%s:%d,EXTERNAL://%s:9094" $security $internal $port $external | quote }}
{{- end }}
{{- end }}
{{- if $protocols.mqtt }}
mqttListeners: mqtt{{ $ssl }}://0.0.0.0:{{ $hasTls | ternary 8883 1883 }}
{{- end }}
{{- if $protocols.amqp }}
amqpListeners: amqp{{ $ssl }}://0.0.0.0:{{ $hasTls | ternary 5671 5672 }}
{{- end }}
{{- if $protocols.rocketmq }}
rocketmqListeners: rocketmq{{ $ssl }}://0.0.0.0:{{ $hasTls | ternary 9877 9876 }}{{ if $protocols.externalDomain }},rocketmq{{ $ssl }}://0.0.0.0:9878
rocketmqListenerPortMap: "9878:rocketmq"
{{- /* Pulsar's clients are given the first of these. */}}
{{- $pulsar := get ((get .root.Values .component).config | default dict) ($hasTls | ternary "brokerServicePortTls" "brokerServicePort") | default ($hasTls | ternary 6651 6650) }}
advertisedListeners: {{ printf "internal:pulsar%s://%s:%d,rocketmq:pulsar%s://%s:9878" $ssl $internal (int $pulsar) $ssl $external | quote }}
{{- end }}
{{- end }}
{{- end -}}
