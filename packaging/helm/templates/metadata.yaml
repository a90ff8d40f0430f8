{{- if and (ne .Values.mode "standalone") (not .Values.metadata.url) }}
{{- $values := .Values.metadata }}
{{- if not (has $values.store (list "etcd" "zookeeper")) }}
{{- fail (printf "metadata.store is `%v`: expected etcd or zookeeper" $values.store) }}
{{- end }}
{{- if not (has (int $values.replicas) (list 1 3 5)) }}
{{- fail (printf "metadata.replicas is %v: expected 1, 3 or 5" $values.replicas) }}
{{- end }}
{{- $isEtcd := eq $values.store "etcd" }}
{{- $name := printf "%s-metadata" .Release.Name }}
{{- $self := dict "root" . "component" "metadata" }}
{{- $ports := $isEtcd | ternary (dict "client" 2379 "peer" 2380 "metrics" 2381) (dict "client" 2181 "peer" 2888 "election" 3888) }}
{{- if not $isEtcd }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  zoo.cfg: |
    dataDir=/data/zookeeper
    clientPort=2181
    tickTime=2000
    initLimit=10
    syncLimit=5
    maxClientCnxns=0
    autopurge.purgeInterval=1
    admin.enableServer=false
    # A new pod may start before its own DNS name has its new address.
    quorumListenOnAllIPs=true
    {{- range until (int $values.replicas) }}
    server.{{ add1 . }}={{ include "hulse.metadataHost" (dict "root" $ "index" .) }}:2888:3888
    {{- end }}
---
{{- end }}
{{ include "hulse.podService" (dict "root" . "component" "metadata" "ports" $ports) }}
---
{{ include "hulse.disruptionBudget" $self }}
{{- if .Values.networkPolicy }}
---
{{ include "hulse.networkPolicy" $self }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- if ($values.authentication).enabled }}
  annotations:
    hulse/required-secret: {{ quote $values.authentication.secret }}
  {{- end }}
spec:
  replicas: {{ int $values.replicas }}
  serviceName: {{ $name }}
  # No member is ready before a majority runs.
  podManagementPolicy: Parallel
  # The next member stops only when all servers can find this one.
  minReadySeconds: {{ add 10 (include "hulse.dnsCacheSeconds" .) }}
  selector:
    matchLabels:
      {{- include "hulse.selector" $self | nindent 6 }}
  template:
    {{- $pod := include "hulse.metadataPod" (dict "root" . "ports" $ports) }}
    {{- $pod = include "hulse.podTemplate" (dict "root" . "component" "metadata" "text" $pod) }}
    {{- $pod | nindent 4 }}
  {{- include "hulse.claim" $values.storage | nindent 2 }}
{{- if include "hulse.etcdSecret" . }}
---
{{ include "hulse.etcdAuthenticationJob" (dict "root" . "pod" (fromYaml $pod)) }}
{{- end }}
{{- end }}

{{- define "hulse.metadataPod" -}}
{{- $values := .root.Values.metadata -}}
{{- $isEtcd := eq $values.store "etcd" -}}
{{- $name := printf "%s-metadata" .root.Release.Name -}}
{{- $self := dict "root" .root "component" "metadata" -}}
{{- $rejoins := and $isEtcd (gt (int $values.replicas) 1) (ne (toString $values.rejoin) "false") -}}
{{- $secret := include "hulse.etcdSecret" .root -}}
{{- $hasShell := or $rejoins $secret -}}
metadata:
  labels:
    {{- include "hulse.selector" $self | nindent 4 }}
    app.kubernetes.io/name: {{ $values.store }}
  {{- if $hasShell }}
  annotations:
    kubectl.kubernetes.io/default-container: etcd
  {{- end }}
spec:
  {{- include "hulse.pod" (dict "root" .root "user" 1000) | nindent 2 }}
  {{- include "hulse.scheduling" $self | trim | nindent 2 }}
  {{- if $hasShell }}
  initContainers:
    # etcd's image has no shell.
    - name: shell
      image: {{ $values.images.shell | default "busybox:1.37.0-musl" | quote }}
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
      command: [cp, -f, /bin/sh, /shell/sh]
      resources: {{ include "hulse.resources" $values }}
      volumeMounts:
        - { name: shell, mountPath: /shell }
  {{- end }}
  containers:
    - name: {{ $values.store }}
      image: {{ get $values.images $values.store | quote }}
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
      env:
        - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
      {{- if $isEtcd }}
        - { name: PEER_URL, value: "http://$(POD_NAME).{{ include "hulse.domain" $self }}:2380" }
        - { name: MEMBER_URLS, value: {{ include "hulse.metadataUrl" .root | trimPrefix "etcd:" | quote }} }
        {{- if $secret }}
        - { name: CREDENTIALS, value: {{ include "hulse.metadataConfigPath" .root | quote }} }
        {{- end }}
      command:
        {{- if $rejoins }}
        {{- include "hulse.etcdScript" (dict "root" .root "file" "etcd-member.sh") | nindent 8 }}
        {{- end }}
        - etcd
        - --name=$(POD_NAME)
        - --data-dir=/data/etcd
        - --listen-client-urls=http://0.0.0.0:2379
        - --listen-peer-urls=http://0.0.0.0:2380
        - --listen-metrics-urls=http://0.0.0.0:2381
        - --advertise-client-urls=http://$(POD_NAME).{{ include "hulse.domain" $self }}:2379
        - --initial-advertise-peer-urls=http://$(POD_NAME).{{ include "hulse.domain" $self }}:2380
        - --initial-cluster={{ range until (int $values.replicas) }}{{ if . }},{{ end }}{{ $name }}-{{ . }}=http://{{ include "hulse.metadataHost" (dict "root" $.root "index" .) }}:2380{{ end }}
        # By default etcd keeps every old value, until its quota is reached and it refuses all writes.
        - --auto-compaction-retention=15m
        - --quota-backend-bytes=4294967296
        {{- if $secret }}
        # Each watch logs in. A slow hash would add nothing to a random password.
        - --bcrypt-cost=4
        {{- end }}
      {{- /* /health needs a quorum, and restarting a member does not bring one back. */}}
      {{- include "hulse.probes" (dict "ready" "httpGet: { path: /health, port: metrics }" "alive" "tcpSocket: { port: peer }") | nindent 6 }}
      {{- else }}
        - { name: ZK_SERVER_HEAP, value: {{ include "hulse.memory" $values | include "hulse.heapMegabytes" | quote }} }
      command:
        - sh
        - -ec
        - |
          mkdir -p /data/zookeeper
          expr "${POD_NAME##*-}" + 1 > /data/zookeeper/myid
          exec zkServer.sh start-foreground /etc/hulse/zoo.cfg
      {{- /* A server reports its mode only while it is part of a quorum. While it starts, it may never answer. */}}
      {{- $ready := "exec: { command: [bash, -ec, 'exec 3<>/dev/tcp/127.0.0.1/2181; echo srvr >&3; timeout 4 grep -q Mode: <&3'] }" }}
      {{- include "hulse.probes" (dict "ready" $ready "alive" "tcpSocket: { port: client }") | nindent 6 }}
      {{- end }}
      ports:
        {{- include "hulse.containerPorts" .ports | trim | nindent 8 }}
      resources: {{ include "hulse.resources" $values }}
      volumeMounts:
        - { name: data, mountPath: /data }
  {{- if $hasShell }}
        - { name: shell, mountPath: /shell, readOnly: true }
        {{- with $secret }}
        - { name: credentials, mountPath: /secrets/{{ . }}, readOnly: true }
        {{- end }}
  volumes:
    - { name: shell, emptyDir: {} }
    {{- with $secret }}
    - name: credentials
      secret: { secretName: {{ quote . }}, defaultMode: 288 } # 0440
    {{- end }}
  {{- else if not $isEtcd }}
        {{- include "hulse.mounts" list | nindent 8 }}
  volumes:
    {{- include "hulse.volumes" (dict "name" $name) | nindent 4 }}
  {{- end }}
{{- end }}
