{{- with (.Values.tls).certificate }}
{{- if not (and $.Values.tls.enabled (.issuerRef).name) }}
{{- fail "tls.certificate needs tls.enabled, and the name of an issuer of cert-manager in tls.certificate.issuerRef.name" }}
{{- end }}
{{- $release := $.Release.Name }}
{{- $names := list }}
{{- range eq $.Values.mode "standalone" | ternary (list $release) (list $release (print $release "-protocols")) }}
{{- $service := printf "%s.%s.svc" . $.Release.Namespace }}
{{- $names = concat $names (list . (trimSuffix ".svc" $service) $service (print $service "." $.Values.clusterDomain)) }}
{{- end }}
{{- range get (dict "nodes" (list "node") "cluster" (list "broker" "bookie")) $.Values.mode | default list }}
{{- $names = append $names (print "*." (include "hulse.domain" (dict "root" $ "component" .))) }}
{{- end }}
{{- with ($.Values.protocols).externalDomain }}{{ $names = append $names (print "*." .) }}{{ end }}
{{- $own := dict "secretName" $.Values.tls.secret "dnsNames" (concat $names (.dnsNames | default list) | uniq) }}
{{- with $host := (($.Values.protocols).nodePorts).host }}
{{- $field := regexMatch "^[0-9.]+$|:" $host | ternary "ipAddresses" "dnsNames" }}
{{- $_ := set $own $field (append (coalesce (get $own $field) (get $.Values.tls.certificate $field) | default list) (trimAll "[]" $host) | uniq) }}
{{- end }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $release }}
spec: {{ merge $own . (dict "usages" (list "digital signature" "key encipherment" "server auth")) | toJson }}
{{- end }}
