{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "quorate.name" . }}
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "quorate.selector" . | nindent 14 }}
    - from:
        - podSelector:
            matchLabels: {{- include "quorate.jobSelector" . | nindent 14 }}
      ports:
        - port: client
    - ports:
        - port: http
        {{- range $name, $_ := .Values.service.ports }}
        - port: {{ $name }}
        {{- end }}
{{- end }}
