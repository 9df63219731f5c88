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

{{/* Not the nodes' labels, which the Services and the disruption budget select. */}}
{{- define "quorate.jobSelector" -}}
app.kubernetes.io/name: quorate-members
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.domain" -}}
{{ include "quorate.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "quorate.clusterSecretName" -}}
{{ (.Values.clusterSecret).existingSecret | default (printf "%s-cluster-secret" (include "quorate.name" .)) }}
{{- end }}

{{/* The variables that say who is admitted, for the nodes and the job. An image of 0.6.0 would refuse them as flags. */}}
{{- define "quorate.access" -}}
{{- if kindIs "bool" .Values.open }}
- { name: QUORATE_OPEN, value: {{ quote .Values.open }} }
{{- end }}
{{- with (.Values.admin).existingSecret }}
- name: QUORATE_INITIAL_ADMIN
  valueFrom:
    secretKeyRef: { name: {{ quote . }}, key: username }
- name: QUORATE_INITIAL_ADMIN_PASSWORD
  valueFrom:
    secretKeyRef: { name: {{ quote . }}, key: password }
{{- end }}
{{- end }}

{{/* The hosts that form the cluster, and at which further pods join. Three at most, so that scaling restarts no pod. */}}
{{- define "quorate.firstPods" -}}
{{- range until (min 3 .Values.replicaCount | int) }}
{{- if . }},{{ end }}{{ include "quorate.name" $ }}-{{ . }}.{{ include "quorate.domain" $ }}
{{- end }}
{{- end }}

{{/* What the pods of the nodes and of the job have in common. */}}
{{- define "quorate.pod" -}}
# Service links become QUORATE_* variables, which are read as settings.
enableServiceLinks: false
automountServiceAccountToken: {{ .Values.automountServiceAccountToken | default false }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext: {{ toJson .Values.podSecurityContext }}
{{- end }}

{{- define "quorate.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* Refuses an upgrade after which restarted nodes could not talk to the running ones. */}}
{{- define "quorate.checkTlsChange" -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quorate.name" .) }}
{{- if and $running (gt (int .Values.replicaCount) 1) }}
{{- $before := (first $running.spec.template.spec.containers).args | join "\n" }}
{{- $after := include "quorate.flags" . }}
{{- $changes := ne (contains "--tls-cert=" $before) (contains "--tls-cert=" $after) }}
{{- if and $changes (not (regexMatch "--tls-optional=.*peer" (print $before "\n" $after))) }}
{{- fail "turn TLS on or off in two upgrades: first with tls.existingSecret and tls.allowPlaintext=true, then with the final values" }}
{{- end }}
{{- end }}
{{- end }}

{{/* The flags of `quorate serve`, as a YAML list. */}}
{{- define "quorate.flags" -}}
{{- $service := printf "%s.%s" (include "quorate.name" .) .Release.Namespace -}}
- --name=$(POD_NAME)
- --advertise-host=$(POD_NAME).{{ include "quorate.domain" . }}
{{- range include "quorate.firstPods" . | splitList "," }}
- --peers={{ . }}
{{- end }}
- --auto-join
- --web-host={{ $service }},{{ $service }}.svc,{{ $service }}.svc.{{ .Values.clusterDomain }}
{{- if .Values.ipv6 }}
- "--bind=::"
{{- end }}
{{- if .Values.tls.existingSecret }}
- --tls-cert=/tls/tls.crt
- --tls-key=/tls/tls.key
- --tls-ca=/tls/ca.crt
- --tls-optional=http{{ if .Values.tls.allowPlaintext }},peer,client,amqp,web,line,redis,zmq{{ end }}
{{- if .Values.tls.clientPortsSecret }}
- --tls-client-ports-cert=/tls-client-ports/tls.crt
- --tls-client-ports-key=/tls-client-ports/tls.key
{{- end }}
{{- else if .Values.tls.clientPortsSecret }}
{{- fail "tls.clientPortsSecret needs tls.existingSecret, the certificate of the nodes" }}
{{- end }}
{{- with (.Values.proxyProtocol).from }}
- {{ printf "--proxy-protocol-from=%s" (join "," .) | quote }}
{{- end }}
{{- range $key, $value := .Values.settings }}
{{- /* Helm reads a number as a float, and would print a large one with an exponent. */}}
- {{ printf "--%s=%s" $key (kindIs "float64" $value | ternary (toJson $value) (join "," $value)) | quote }}
{{- end }}
{{- end }}
