{{/* The scripts and the credentials of the chart's etcd. */}}

{{/* The command that runs a script, as a YAML list. Takes `root` and `file`. */}}
{{- define "hulse.etcdScript" -}}
{{ list "/shell/sh" "-ec" (print (.root.Files.Get "etcd-client.sh") (.root.Files.Get .file)) .file | toYaml }}
{{- end -}}

{{/* The name of the Secret with the credentials, or nothing. Takes the root. */}}
{{- define "hulse.etcdSecret" -}}
{{- $metadata := .Values.metadata -}}
{{- $values := $metadata.authentication | default dict -}}
{{- if and (ne .Values.mode "standalone") (or $values.enabled $values.secret) -}}
  {{- if or $metadata.url $metadata.configPath (ne $metadata.store "etcd") -}}
    {{- fail "metadata.authentication is for the chart's own etcd, and replaces metadata.configPath: set metadata.authentication=null" -}}
  {{- end -}}
  {{- required "metadata.authentication.enabled needs metadata.authentication.secret, the name of a Secret with etcd.yaml" $values.secret -}}
{{- end -}}
{{- end -}}

{{/* The name of the Secret whose password the installed etcd requires, or nothing. Takes the root. */}}
{{- define "hulse.requiredEtcdSecret" -}}
{{ lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-metadata") | dig "metadata" "annotations" "hulse/required-secret" "" }}
{{- end -}}

{{/* The value of metadataStoreConfigPath, or nothing. Takes the root. */}}
{{- define "hulse.metadataConfigPath" -}}
{{ with include "hulse.etcdSecret" . }}/secrets/{{ . }}/etcd.yaml{{ else }}{{ .Values.metadata.configPath | default "" }}{{ end }}
{{- end -}}

{{/*
The hook that makes etcd require the credentials, or stop doing so. etcd keeps that setting with its data, and has no
option for it. Takes `root` and `pod`, the template of a member.
*/}}
{{- define "hulse.etcdAuthenticationJob" -}}
{{- $isOff := empty .root.Values.metadata.authentication.enabled -}}
{{- /* It needs the image, files and variables of a member, but not its volume, its place or its sidecars. */ -}}
{{- $pod := omit .pod.spec "affinity" "topologySpreadConstraints" -}}
{{- $container := pick (first $pod.containers) "name" "image" "imagePullPolicy" "env" "securityContext" "resources" -}}
{{- $mounts := list -}}
{{- range (first $pod.containers).volumeMounts }}{{ if ne .name "data" }}{{ $mounts = append $mounts . }}{{ end }}{{ end -}}
{{- $_ := set $container "volumeMounts" $mounts -}}
{{- $_ := set $container "command" (include "hulse.etcdScript" (dict "root" .root "file" "etcd-authentication.sh") | fromYamlArray) -}}
{{- $_ := set $container "args" (list ($isOff | ternary "disable" "enable")) -}}
{{- $_ := set $pod "containers" (list $container) -}}
{{- $_ := set $pod "initContainers" (list (first $pod.initContainers)) -}}
{{- $_ := set $pod "restartPolicy" "Never" -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .root.Release.Name }}-authentication
  annotations:
    {{- /* The upgrade removes the annotation that protects the Secret, so etcd must have stopped requiring it before. */}}
    helm.sh/hook: {{ if and $isOff (include "hulse.requiredEtcdSecret" .root) }}pre-upgrade,{{ end }}post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 4
  template:
    metadata:
      labels: {{ merge (dict "app.kubernetes.io/component" "authentication") .pod.metadata.labels | toJson }}
    spec: {{ toJson $pod }}
{{- end -}}

{{/* Refuses an upgrade after which etcd would reject a pod that still runs. Takes the root. */}}
{{- define "hulse.checkEtcdCredentials" -}}
{{- $secret := include "hulse.etcdSecret" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $installed := lookup "apps/v1" "StatefulSet" $namespace (print .Release.Name "-metadata") -}}
{{- $required := include "hulse.requiredEtcdSecret" . -}}
{{- if and $required (ne $required $secret) (not .Values.metadata.url) (eq .Values.metadata.store "etcd") -}}
  {{- fail (printf "this upgrade would lock the servers out of etcd, which requires the password in the Secret %s. First upgrade with that Secret and metadata.authentication.enabled=false" $required) -}}
{{- end -}}
{{- if and $installed $secret (ne $required $secret) -}}
  {{- if not (lookup "v1" "Secret" $namespace $secret | dig "data" "etcd.yaml" "") -}}
    {{- fail (printf "metadata.authentication needs the Secret %s with the file etcd.yaml. docs/start/kubernetes.md says how to create it" $secret) -}}
  {{- end -}}
  {{- $components := list "metadata" "node" "broker" "bookie" "autorecovery" "proxy" -}}
  {{- range empty .Values.metadata.authentication.enabled | ternary list (lookup "v1" "Pod" $namespace "").items -}}
    {{- $labels := .metadata.labels | default dict -}}
    {{- $isOwn := and (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (has (get $labels "app.kubernetes.io/component") $components) -}}
    {{- $hasEnded := or .metadata.deletionTimestamp (has .status.phase (list "Succeeded" "Failed")) -}}
    {{- $hasSecret := false -}}
    {{- range .spec.volumes }}{{ $hasSecret = or $hasSecret (eq (dig "secret" "secretName" "" .) $secret) }}{{ end -}}
    {{- if and $isOwn (not $hasEnded) (not $hasSecret) -}}
      {{- fail (printf "this upgrade would lock the pod %s out of etcd, because it lacks the Secret %s. First upgrade with metadata.authentication.enabled=false, and wait until all pods are replaced" .metadata.name $secret) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
