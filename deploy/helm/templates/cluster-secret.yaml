{{- if not (.Values.clusterSecret).existingSecret }}
{{- $name := include "quorate.clusterSecretName" . }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "quorate.metadata" . | nindent 2 }}
  annotations:
    # The volumes outlive the release too. A rollback to a chart without this Secret leaves it for the next upgrade.
    helm.sh/resource-policy: keep
data:
  secret: {{ dig "data" "secret" (randAlphaNum 43 | b64enc) ($existing | default dict) | quote }}
{{- end }}
