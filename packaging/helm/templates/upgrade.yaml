{{- /* Refuses an upgrade that would lose data or access to it, or that Kubernetes cannot apply. It renders nothing, and `lookup` finds nothing in `helm template`. */}}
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
{{- include "hulse.checkEtcdCredentials" . }}
{{- end }}

{{- $namespace := .Release.Namespace }}
{{- range $component := list "" "node" "bookie" "metadata" }}
{{- $values := empty $component | ternary $.Values (get $.Values $component) }}
{{- $set := list $name $component | compact | join "-" }}
{{- $found := lookup "apps/v1" "StatefulSet" $namespace $set }}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $found) $name }}
  {{- $old := (first $found.spec.volumeClaimTemplates).spec.resources.requests.storage }}
  {{- $new := include "hulse.value" $values.storage.size }}
  {{- $growth := sub (include "hulse.bytes" $new) (include "hulse.bytes" $old) }}
  {{- if lt $growth 0 }}
    {{- fail (printf "the volumes of %s cannot shrink to %s: keep the size %s" $set $new $old) }}
  {{- else if $growth }}
    {{- $claims := list }}
    {{- range until (int (max 1 $found.spec.replicas)) }}{{ $claims = append $claims (printf "data-%s-%d" $set .) }}{{ end }}
    {{- $patch := dict "spec" (dict "resources" (dict "requests" (dict "storage" $new))) | toJson }}
    {{- fail (printf "Kubernetes does not enlarge the volumes of a StatefulSet. Run these commands, which stop no pod, and repeat the upgrade:\n  kubectl -n %s patch pvc %s -p '%s'\n  kubectl -n %s delete statefulset %s --cascade=orphan\n" $namespace (join " " $claims) $patch $namespace $set) }}
  {{- end }}
  {{- if and (eq $component "bookie") (gt (sub $found.spec.replicas $values.replicas) 1) }}
    {{- fail "this upgrade would lose messages that are only on the bookies that go: lower bookie.replicas by one, and run `hulse shell decommissionbookie` for that bookie before you go on" }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
