{{/* The Ingress for the console. Takes `root`, the `ports` of the Service for clients, and the brokers' `config`. */}}
{{- define "hulse.ingress" -}}
{{- $ingress := (.root.Values.console).ingress | default dict -}}
{{- with $ingress.host }}
{{- if ne (include "hulse.value" $.config.authenticationEnabled) "true" }}
{{- fail "console.ingress would give everybody all rights, because the console needs the whole REST API: set authentication.enabled, or use `kubectl port-forward`" }}
{{- end }}
{{- $port := hasKey $.ports "http" | ternary "http" "https" }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $.root.Release.Name }}
  annotations: {{ merge dict ($ingress.annotations | default dict) (dict "nginx.ingress.kubernetes.io/backend-protocol" (upper $port)) | toJson }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote . }}]
      {{- with $ingress.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote . }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: { name: {{ $.root.Release.Name }}, port: { name: {{ $port }} } }
{{- end }}
{{- end -}}
