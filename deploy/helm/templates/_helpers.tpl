{{/* Kubernetes adds 11 characters to a StatefulSet's name in a label of at most 63. */}}
{{- define "quorate.name" -}}
{{- $derived := contains "quorate" .Release.Name | ternary .Release.Name (printf "%s-quorate" .Release.Name) -}}
{{- .Values.fullnameOverride | default $derived | replace "." "-" | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "quorate.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
  helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* The flags of `quorate serve`, as a YAML list. */}}
{{- define "quorate.flags" -}}
{{- $name := include "quorate.name" . }}
{{- $domain := printf "%s-nodes.%s.svc" $name .Release.Namespace }}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
- --name=$(POD_NAME)
- --advertise-host=$(POD_NAME).{{ $domain }}
{{- range until (int .Values.replicaCount) }}
- --peers={{ $name }}-{{ . }}.{{ $domain }}
{{- end }}
- --web-host={{ $service }},{{ $service }}.svc,{{ $service }}.svc.{{ .Values.clusterDomain }}
{{- if .Values.tls.existingSecret }}
- --tls-cert=/tls/tls.crt
- --tls-key=/tls/tls.key
- --tls-ca=/tls/ca.crt
- --tls-optional=http
{{- end }}
{{- range $key, $value := .Values.settings }}
{{- /* Helm reads a number as a float, and would print a large one with an exponent. */}}
- {{ printf "--%s=%s" $key (kindIs "float64" $value | ternary (toJson $value) (join "," $value)) | quote }}
{{- end }}
{{- end }}
