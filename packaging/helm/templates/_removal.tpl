{{/*
A hook for each node that an upgrade takes away. It moves the node's ledgers and topics while its pod still runs, and
the upgrade changes nothing if that fails. With no replicas, the cluster only pauses. Takes `root` and `config`.
*/}}
{{- define "hulse.removals" -}}
{{- $name := print .root.Release.Name "-node" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .root.Release.Namespace $name -}}
{{- $present := int (dig "spec" "replicas" 0 $installed) -}}
{{- $wanted := int .root.Values.node.replicas -}}
{{- if and $wanted (lt $wanted $present) }}
{{- if or (lt $wanted 3) (include "hulse.isEarlierImage" .root) }}
{{- fail (printf "this upgrade would lose replicas: the chart moves them only if three nodes stay, and with the image of its own release. Run `hulse node remove` for each node that goes, then `kubectl -n %s scale statefulset %s --replicas=%d`, and repeat the upgrade" .root.Release.Namespace $name $wanted) }}
{{- end }}
{{- $self := dict "root" .root "component" "node" "config" .config }}
{{- range untilStep $wanted $present 1 }}
{{- $id := include "hulse.bookieId" (set $self "pod" (printf "%s-%d" $name .)) }}
{{- /* The command needs the files and variables of the running nodes, but not their volume, their place or their sidecars. */}}
{{- $pod := omit $installed.spec.template.spec "initContainers" "affinity" "topologySpreadConstraints" }}
{{- $container := pick (first $pod.containers) "name" "env" "envFrom" "securityContext" "resources" }}
{{- $mounts := list }}
{{- range (first $pod.containers).volumeMounts }}{{ if ne .name "data" }}{{ $mounts = append $mounts . }}{{ end }}{{ end }}
{{- $container = merge $container (pick (include "hulse.container" $.root | fromYaml) "image" "imagePullPolicy") (dict "volumeMounts" $mounts) }}
{{- $_ := set $container "args" (list "node" "remove" $id "--if-member" "--conf=/etc/hulse/node.conf") }}
{{- $_ := set (set $pod "containers" (list $container)) "restartPolicy" "Never" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.root.Release.Name }}-remove-{{ . }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-{{ . }}"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ merge (dict "app.kubernetes.io/component" "removal") $installed.spec.template.metadata.labels | toJson }}
    spec: {{ toJson $pod }}
{{- end }}
{{- end }}
{{- end -}}
