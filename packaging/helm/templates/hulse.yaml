apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  standalone.conf: |
    bindAddress=0.0.0.0
    advertisedAddress={{ .Values.config.advertisedAddress | default (printf "%s.%s.svc" .Release.Name .Release.Namespace) }}
    {{- range $key, $value := omit .Values.config "advertisedAddress" "bindAddress" }}
    {{ $key }}={{ $value }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  type: {{ .Values.service.type }}
  selector:
    app.kubernetes.io/instance: {{ .Release.Name }}
  ports:
    - { name: pulsar, port: 6650 }
    - { name: http, port: 8080 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  # A standalone server holds all its data itself. A second replica would be an independent service, not a cluster.
  replicas: 1
  serviceName: {{ .Release.Name }}
  selector:
    matchLabels:
      app.kubernetes.io/instance: {{ .Release.Name }}
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: {{ .Release.Name }}
        app.kubernetes.io/name: hulse
      annotations:
        checksum/config: {{ .Values.config | toJson | sha256sum }}
    spec:
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsUser: 10000
        runAsGroup: 10000
        fsGroup: 10000
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: hulse
          image: {{ .Values.image.repository }}:{{ .Values.image.tag }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [standalone, --data-dir, /data/standalone, --conf, /etc/hulse/standalone.conf, --memory-limit, {{ .Values.memory | replace "Mi" "MB" | replace "Gi" "GB" | quote }}]
          ports:
            - { name: pulsar, containerPort: 6650 }
            - { name: http, containerPort: 8080 }
          readinessProbe:
            tcpSocket: { port: pulsar }
            periodSeconds: 2
          livenessProbe:
            tcpSocket: { port: http }
            periodSeconds: 10
            failureThreshold: 6
          resources:
            requests: { cpu: {{ .Values.cpu }}, memory: {{ .Values.memory }} }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: config, mountPath: /etc/hulse }
      volumes:
        - name: config
          configMap: { name: {{ .Release.Name }} }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
