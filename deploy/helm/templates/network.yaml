{{- if include "quorate.enabled" . }}
{{- $name := include "quorate.name" . }}
# It must publish pods that are not ready, because a member is ready only after it has found the others.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: admin, port: 8001 }
    - { name: peers, port: 17001 }
---
# For clients: any ready member serves them.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-clients
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- /* A witness would only forward their commands. */}}
  selector: { app: {{ $name }}{{ if (include "quorate.roles" . | fromJson).witness }}, quorate/data: "true"{{ end }} }
  ports:
    - { name: redis, port: 6379, targetPort: 7001 }
    {{- if .Values.service.sentinel }}
    - { name: sentinel, port: 26379 }
    {{- end }}
    {{- if .Values.service.cluster }}
    - { name: cluster, port: 7101 }
    {{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
spec:
  podSelector: { matchLabels: { app: {{ $name }} } }
  ingress:
    - from:
        - podSelector: { matchLabels: { app: {{ $name }} } }
        - podSelector: { matchLabels: { app: {{ $name }}-hooks } }
    - from: {{ toJson .Values.networkPolicy.clientsFrom }}
      ports: [{ port: 7001 }, { port: 7101 }, { port: 26379 }]
    - from: {{ toJson .Values.networkPolicy.adminFrom }}
      ports: [{ port: 8001 }]
{{- end }}
{{- if and .Values.tls.issuerRef (not .Values.tls.existingSecret) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
spec:
  secretName: {{ include "quorate.tls" . }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - "*.{{ include "quorate.domain" . }}"
    - {{ $name }}-clients
    - {{ $name }}-clients.{{ .Release.Namespace }}
    - {{ $name }}-clients.{{ .Release.Namespace }}.svc
    - {{ $name }}-clients.{{ .Release.Namespace }}.svc.cluster.local
{{- end }}
{{- end }}
