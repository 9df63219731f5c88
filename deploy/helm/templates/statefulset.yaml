{{- include "quorate.checkTlsChange" . }}
{{- /* Fewer nodes are never safe to stop. */}}
{{- $waits := ge (int .Values.replicaCount) 3 }}
{{- /* `helm upgrade --reuse-values` from a chart without this value leaves it unset. */}}
{{- $waitSeconds := .Values.safeToStopWaitSeconds | default 1800 -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "quorate.name" . }}
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  serviceName: {{ include "quorate.name" . }}-nodes
  replicas: {{ .Values.replicaCount }}
  # No pod becomes ready alone, so all must start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # Time for clients to reconnect before the next node restarts.
  minReadySeconds: 15
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "quorate.selector" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      # With the wait of the preStop hook: at the end of this period the node is killed, safe or not.
      terminationGracePeriodSeconds: {{ add .Values.terminationGracePeriodSeconds (ternary $waitSeconds 0 $waits) }}
      {{- with .Values.antiAffinityKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ quote . }}
              labelSelector:
                matchLabels: {{- include "quorate.selector" $ | nindent 18 }}
      {{- end }}
      {{- with .Values.zoneKey }}
      topologySpreadConstraints:
        - topologyKey: {{ quote . }}
          maxSkew: 1
          # DoNotSchedule would start no pod on machines without the label.
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "quorate.selector" $ | nindent 14 }}
      {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
          args:
            - serve
            {{- include "quorate.flags" . | nindent 12 }}
          {{- if $waits }}
          lifecycle:
            preStop:
              exec:
                command:
                  - bash
                  - -c
                  - {{ .Files.Get "files/pre-stop.sh" | toJson }}
                  - pre-stop
                  - {{ include "quorate.name" . | quote }}
                  {{- if .Values.tls.existingSecret }}
                  - --tls-ca=/tls/ca.crt
                  {{- if get (.Values.settings | default dict) "tls-require-client-cert" }}
                  - --tls-cert=/tls/tls.crt
                  - --tls-key=/tls/tls.key
                  {{- end }}
                  {{- end }}
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - { name: POD_NAMESPACE, value: {{ quote .Release.Namespace }} }
            {{- with .Values.zoneKey }}
            - name: QUORATE_ZONE
              valueFrom:
                fieldRef: { fieldPath: {{ printf "metadata.labels['%s']" . | quote }} }
            {{- end }}
            - name: QUORATE_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: { name: {{ include "quorate.clusterSecretName" . | quote }}, key: secret }
            {{- include "quorate.access" . | trim | nindent 12 }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          # The image's ports.
          ports:
            - { name: client, containerPort: 7400 }
            - { name: peer, containerPort: 7401 }
            - { name: http, containerPort: 7480 }
            - { name: amqp, containerPort: 5672 }
            - { name: web, containerPort: 7407 }
            - { name: line, containerPort: 7402 }
            - { name: redis, containerPort: 6379 }
            - { name: zmq-in, containerPort: 7405 }
            - { name: zmq-out, containerPort: 7406 }
          # /healthz answers only after the node has loaded its data. This allows 30 minutes.
          startupProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 5
            timeoutSeconds: 4
            failureThreshold: 360
            terminationGracePeriodSeconds: {{ max 1 .Values.terminationGracePeriodSeconds }}
          # A minute, because one long log entry, such as a large purge, delays the answer.
          livenessProbe:
            httpGet: { path: /healthz, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: {{ max 1 .Values.terminationGracePeriodSeconds }}
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/quorate }
      {{- with .Values.tls.existingSecret }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- if $.Values.tls.clientPortsSecret }}
            - { name: tls-client-ports, mountPath: /tls-client-ports, readOnly: true }
            {{- end }}
      volumes:
        - name: tls
          secret: { secretName: {{ quote . }} }
        {{- with $.Values.tls.clientPortsSecret }}
        - name: tls-client-ports
          secret: { secretName: {{ quote . }} }
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: {{ quote .Values.persistence.size }}
