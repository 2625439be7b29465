{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector: { matchLabels: { app: {{ .Release.Name }} } }
  endpoints:
    - port: admin
      interval: 10s
      authorization: { credentials: { name: {{ include "quorate.secret" . }}, key: QUORATE_VIEWER_TOKEN } }
      {{- with include "quorate.tls" . }}
      scheme: https
      tlsConfig: { ca: { secret: { name: {{ . }}, key: ca.crt } }, serverName: {{ $.Release.Name }}-0.{{ include "quorate.domain" $ }} }
      {{- end }}
      # The alerts and the Grafana dashboard expect these labels.
      relabelings:
        - { targetLabel: job, replacement: quorate }
        - { targetLabel: group, replacement: {{ .Release.Namespace }}/{{ .Release.Name }} }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name], separator: / }
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
