{{/*
Merges the map `overlay` into the map `base`, and renders nothing. `null` removes a field. The items of a list are
merged by their `name`, where "*" stands for all that are there. A list without names is replaced.
*/}}
{{- define "hulse.merge" -}}
{{- range $field, $value := .overlay -}}
  {{- $present := get $.base $field -}}
  {{- $hasNames := and (kindIs "slice" $value) (not (empty $value)) -}}
  {{- range $hasNames | ternary $value list }}{{ $hasNames = and $hasNames (kindIs "map" .) (hasKey . "name") }}{{ end -}}
  {{- if kindIs "invalid" $value -}}
    {{- $_ := unset $.base $field -}}
  {{- else if kindIs "map" $value -}}
    {{- $merged := kindIs "map" $present | ternary $present dict -}}
    {{- include "hulse.merge" (dict "base" $merged "overlay" $value) -}}
    {{- $_ := set $.base $field $merged -}}
  {{- else if $hasNames -}}
    {{- $items := $present | default list -}}
    {{- range $item := $value -}}
      {{- $isNew := ne $item.name "*" -}}
      {{- range $present | default list -}}
        {{- /* A volume may be mounted at several paths. */ -}}
        {{- if and (has $item.name (list .name "*")) (has (get $item "mountPath") (list "" (get . "mountPath"))) -}}
          {{- include "hulse.merge" (dict "base" . "overlay" (omit $item "name")) -}}
          {{- $isNew = false -}}
        {{- end -}}
      {{- end -}}
      {{- if $isNew }}{{ $items = append $items (toJson $item | fromJson) }}{{ end -}}
    {{- end -}}
    {{- $_ := set $.base $field $items -}}
  {{- else -}}
    {{- $_ := set $.base $field $value -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* An object as YAML. Takes it as `text`, and a list of `overlays`. */}}
{{- define "hulse.overlaid" -}}
{{- $base := fromYaml .text -}}
{{- with $base.Error }}{{ fail . }}{{ end -}}
{{- range compact .overlays -}}
  {{- with omit . "metadata" "spec" -}}
    {{- fail (printf "a podTemplate or the template of a service has the fields `metadata` and `spec`, not %s" (keys . | sortAlpha | join ", ")) -}}
  {{- end -}}
  {{- include "hulse.merge" (dict "base" $base "overlay" .) -}}
{{- end -}}
{{ toYaml $base }}
{{- end -}}

{{/* The template of a pod with its overlays. Takes `root`, `component` and `text`. */}}
{{- define "hulse.podTemplate" -}}
{{- $own := get .root.Values .component | default dict -}}
{{ include "hulse.overlaid" (dict "text" .text "overlays" (list .root.Values.podTemplate $own.podTemplate)) }}
{{- end -}}
