{{- if (.Values.serviceMonitor).enabled }}
{{- if and (or (.Values.admin).existingSecret (not .Values.open)) (not .Values.serviceMonitor.existingSecret) }}
{{- fail "/metrics needs a login: set serviceMonitor.existingSecret to a Secret with the username and password of a user with the role monitor" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "quorate.name" . }}
  {{- include "quorate.metadata" . | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  endpoints:
    # Only the nodes' Service has this port, and it lists the pods that are not ready too.
    - port: http
      {{- with .Values.serviceMonitor.interval }}
      interval: {{ . }}
      {{- end }}
      # The job that deploy/monitoring expects.
      relabelings:
        - { action: replace, targetLabel: job, replacement: quorate }
      {{- with .Values.serviceMonitor.existingSecret }}
      basicAuth:
        username: { name: {{ quote . }}, key: username }
        password: { name: {{ quote . }}, key: password }
      {{- end }}
{{- end }}
