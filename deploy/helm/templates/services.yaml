# Gives each pod a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.name" . }}-nodes
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # A node is ready only when the cluster has a leader, and the nodes must resolve each other to elect one.
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 7400, targetPort: client }
    - { name: peer, port: 7401, targetPort: peer }
    - { name: http, port: 7480, targetPort: http }
---
# Resolves while a pod is ready and not terminating. The preStop hook looks it up.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.name" . }}-ready
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 7400, targetPort: client }
---
# For clients: any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "quorate.name" . }}
  {{- include "quorate.metadata" . | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- if .Values.ipv6 }}
  ipFamilyPolicy: PreferDualStack
  {{- end }}
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    {{- range $name, $port := .Values.service.ports }}
    - { name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }} }
    {{- end }}
