{{- /* Refuses an upgrade that would lose data. It renders nothing, and `lookup` finds nothing in `helm template`. */}}
{{- if .Release.IsUpgrade }}
{{- $name := .Release.Name }}
{{- $installed := dict
  "standalone" (lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "standalone.conf" "")
  "nodes" (lookup "v1" "ConfigMap" .Release.Namespace (print $name "-node") | dig "data" "node.conf" "")
  "cluster" (lookup "v1" "ConfigMap" .Release.Namespace (print $name "-broker") | dig "data" "broker.conf" "")
}}
{{- range $mode, $config := $installed }}
{{- if and $config (not (get $installed $.Values.mode)) }}
{{- fail (printf "this upgrade would lose all data: the release has mode %s, and mode %s cannot read its data. Keep mode=%s, or install a second release" $mode $.Values.mode $mode) }}
{{- end }}
{{- end }}

{{- if and (get $installed .Values.mode) (ne .Values.mode "standalone") }}
{{- $old := regexFind "(?m)^metadataStoreUrl=.*" (get $installed .Values.mode) | trimPrefix "metadataStoreUrl=" }}
{{- $new := ((get .Values (include "hulse.server" .)).config).metadataStoreUrl | default (include "hulse.metadataUrl" .) }}
{{- $isSame := false }}
{{- if contains (print $name "-metadata-0." $name "-metadata.") $old }}
  {{- /* The URL of the chart's store names its kind and all its members. With metadata.url, Helm would delete it. */}}
  {{- $isRemoved := and .Values.metadata.url (lookup "apps/v1" "StatefulSet" .Release.Namespace (print $name "-metadata")) }}
  {{- $isSame = and (eq $old $new) (eq $old (include "hulse.metadataUrl" .)) (not $isRemoved) }}
{{- else }}
  {{- /* Another store may change its members, as long as one stays and the path does. */}}
  {{- $member := "[\\w.-]+:\\d+(?:[,;/]|$)" }}
  {{- $staying := list }}
  {{- range regexFindAll $member $new -1 }}{{ $staying = append $staying (trimAll ",;/" .) }}{{ end }}
  {{- range regexFindAll $member $old -1 }}{{ $isSame = or $isSame (has (trimAll ",;/" .) $staying) }}{{ end }}
  {{- $hasSamePath := eq (replace "://" "" $old | regexFind "/.+") (replace "://" "" $new | regexFind "/.+") }}
  {{- $isSame = or (eq $old $new) (and $isSame $hasSamePath) }}
{{- end }}
{{- if not (or $isSame (eq $old (.Values.metadata.movedFrom | default ""))) }}
{{- fail (printf "this upgrade would lose the metadata, and with it all messages: it replaces or removes the store %s. Keep metadata.store, metadata.replicas, metadata.url and clusterDomain as they are. If you have copied the metadata to the new store, set metadata.movedFrom to that URL" $old) }}
{{- end }}
{{- end }}
{{- end }}
