{{- $name := include "quorate.name" . }}
{{- $hasTls := and .Values.tls.existingSecret (not .Values.tls.allowPlaintext) -}}
# Runs before the StatefulSet changes. If it fails, the upgrade stops and no pod is deleted.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-members
  {{- include "quorate.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 2
  template:
    metadata:
      labels: {{- include "quorate.jobSelector" . | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- include "quorate.pod" . | nindent 6 }}
      containers:
        - name: pre-upgrade
          {{- include "quorate.container" . | nindent 10 }}
          command: [bash, -c]
          args:
            - {{ .Files.Get "files/pre-upgrade.sh" | toJson }}
            - pre-upgrade
            - {{ quote $name }}
            - {{ quote .Values.replicaCount }}
            {{- /* More than stay, because a pod that is not scheduled has no DNS name and would hide the ones above it. */}}
            {{- range until (add .Values.replicaCount 4 | int) }}
            - {{ $name }}-{{ . }}.{{ include "quorate.domain" $ }}
            {{- end }}
          env:
            - { name: QUORATE_ENDPOINT, value: {{ include "quorate.firstPods" . | quote }} }
            # In an upgrade from 0.6.0, Helm creates the Secret only after this job.
            - name: QUORATE_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: { name: {{ include "quorate.clusterSecretName" . | quote }}, key: secret, optional: true }
            {{- include "quorate.access" . | trim | nindent 12 }}
            {{- if $hasTls }}
            - { name: QUORATE_TLS_CA, value: /tls/ca.crt }
            {{- if get (.Values.settings | default dict) "tls-require-client-cert" }}
            - { name: QUORATE_TLS_CERT, value: /tls/tls.crt }
            - { name: QUORATE_TLS_KEY, value: /tls/tls.key }
            {{- end }}
            {{- end }}
          resources:
            requests: { cpu: 50m, memory: 64Mi }
            limits: { memory: 256Mi }
      {{- if $hasTls }}
          volumeMounts:
            - { name: tls, mountPath: /tls, readOnly: true }
      volumes:
        - name: tls
          secret: { secretName: {{ quote .Values.tls.existingSecret }} }
      {{- end }}
