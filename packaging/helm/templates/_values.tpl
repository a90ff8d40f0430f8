{{/*
The paths of the values that have no effect, separated by commas. Takes the root.
It fails if one of them concerns security, because the servers would be less protected than the user believes.
*/}}
{{- define "hulse.ignoredValues" -}}
{{- $names := .Files.Get "known-values.yaml" | fromYaml -}}
{{- $known := $names.top -}}
{{- $configs := dict "config" (.Values.config | default dict) -}}
{{- $ignored := dict -}}
{{- $used := get (dict "cluster" "bookie autorecovery broker proxy" "nodes" "node proxy") (toString .Values.mode) | splitList " " -}}
{{- range list "node" "bookie" "autorecovery" "broker" "proxy" -}}
  {{- $_ := set $known . $names.component -}}
  {{- $section := get $.Values . | default dict -}}
  {{- if has . $used -}}
    {{- $_ := set $configs (print . ".config") ($section.config | default dict) -}}
  {{- else if or (ne $.Values.mode "standalone") (has . (list "node" "broker" "proxy")) -}}
    {{- /* This mode does not read these. The bookies have one key by default. */ -}}
    {{- $name := . -}}
    {{- range $key, $value := $section.config -}}
      {{- if not (or (hasKey $configs.config $key) (eq $key "lostBookieRecoveryDelay")) }}{{ $_ := set $ignored (print $name ".config." $key) $value }}{{ end -}}
    {{- end -}}
    {{- with $section.podTemplate }}{{ include "hulse.findUnknown" (dict "values" . "known" dict "prefix" (print $name ".podTemplate.") "found" $ignored) }}{{ end -}}
    {{- with $section.env }}{{ $_ := set $ignored (print $name ".env") . }}{{ end -}}
  {{- end -}}
{{- end -}}

{{- range $path, $config := $configs -}}
  {{- /* Apache's chart allows this prefix, but it has no meaning in a file. */ -}}
  {{- range $key, $value := $config -}}
    {{- if hasPrefix "PULSAR_PREFIX_" $key }}{{ $_ := set $ignored (print $path "." $key) $value }}{{ end -}}
  {{- end -}}
  {{- /* A section that only holds a YAML anchor has its effect elsewhere. */ -}}
  {{- range $name, $section := $.Values -}}
    {{- $isAnchor := kindIs "map" $section -}}
    {{- range $key, $_ := $isAnchor | ternary $section dict }}{{ $isAnchor = and $isAnchor (hasKey $config $key) }}{{ end -}}
    {{- if and (or $isAnchor (hasPrefix "x-" $name)) (not (hasKey $known $name)) }}{{ $_ := set $known $name "" }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- include "hulse.findUnknown" (dict "values" .Values "known" $known "prefix" "" "found" $ignored) -}}

{{- $security := "(?i)auth(?:[^o]|ori|$)|tls|ssl|https(?:[^:]|$)|cert|jwt|token|secur|secret|sasl|openid|oidc|kerberos|superuser|role|rbac|encrypt|password|credential|keystore|truststore|networkpolic|sourceranges" -}}
{{- $refused := list -}}
{{- range $path, $value := $ignored -}}
  {{- $text := toJson $value -}}
  {{- $isOff := or (has $text (list "null" "\"\"" "[]")) (and (hasSuffix "enabled" (lower $path)) (eq (toString $value) "false")) -}}
  {{- /* Lists of variables and Java options name their keys in the value. */ -}}
  {{- $keysInValue := regexFindAll "(?:PULSAR_PREFIX_|-D|\"name\":\")[\\w.]+" $text -1 | join " " -}}
  {{- if and (regexMatch $security (print $path " " $keysInValue)) (not $isOff) }}{{ $refused = append $refused $path }}{{ end -}}
{{- end -}}
{{- with $refused -}}
  {{- fail (printf "these values concern security, and would have no effect in mode %s: %s. Remove them. This chart has the switches `authentication` and `tls` and the overlays `podTemplate` and `service.template`, and takes other keys, without PULSAR_PREFIX_, in %s; see its values.yaml" $.Values.mode (join ", " .) (eq $.Values.mode "cluster" | ternary "`broker.config`, `bookie.config` and `proxy.config`" (eq $.Values.mode "nodes" | ternary "`node.config` and `proxy.config`" "`config`"))) -}}
{{- end -}}
{{ keys $ignored | sortAlpha | join ", " }}
{{- end -}}

{{/* Adds each leaf of `values` that `known` lacks to the map `found`, by its path after `prefix`. */}}
{{- define "hulse.findUnknown" -}}
{{- range $name, $value := .values -}}
  {{- $children := get $.known $name -}}
  {{- $isUnknown := not (hasKey $.known $name) -}}
  {{- if and (kindIs "map" $value) (or $isUnknown $children) -}}
    {{- include "hulse.findUnknown" (dict "values" $value "known" ($children | default dict) "prefix" (print $.prefix $name ".") "found" $.found) -}}
  {{- else if $isUnknown -}}
    {{- $_ := set $.found (print $.prefix $name) $value -}}
  {{- end -}}
{{- end -}}
{{- end -}}
