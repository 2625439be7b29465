{{- define "quorate.secret" }}{{ .Values.existingSecret | default .Release.Name }}{{ end }}

{{- /* The Secret with the certificate; empty without TLS. */}}
{{- define "quorate.tls" }}
{{- if .Values.tls.existingSecret }}{{ .Values.tls.existingSecret }}{{ else if .Values.tls.issuerRef }}{{ .Release.Name }}-tls{{ end }}
{{- end }}

{{- /* What follows the name of a pod in its address. */}}
{{- define "quorate.domain" }}{{ .Release.Name }}{{ if not .Values.plainManifest }}.{{ .Release.Namespace }}.svc{{ end }}{{ end }}

{{- /* The admin URLs of all members. */}}
{{- define "quorate.members" }}
{{- range until (int .Values.members) }}
{{- if . }},{{ end }}http{{ if include "quorate.tls" $ }}s{{ end }}://{{ $.Release.Name }}-{{ . }}.{{ include "quorate.domain" $ }}:8001
{{- end }}
{{- end }}

{{- /* What all pods have, and all containers, for the Pod Security level `restricted`. */}}
{{- define "quorate.pod" -}}
# A Service named like a setting would otherwise set it.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 7001
  runAsGroup: 7001
  fsGroup: 7001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.placement.nodeSelector }}
tolerations: {{ toJson .Values.placement.tolerations }}
{{- end }}

{{- define "quorate.container" -}}
image: {{ quote .Values.image }}
securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- /* What the containers of a member have in addition. */}}
{{- define "quorate.memberContainer" -}}
{{ include "quorate.container" . }}
workingDir: /data
resources:
  requests: { cpu: {{ quote .Values.resources.cpu }}, memory: {{ .Values.resources.memory }} }
  {{- if .Values.resources.maxmemoryPercent }}
  # A limit of the CPU would stall leaders.
  limits: { memory: {{ .Values.resources.memory }} }
  {{- end }}
env:
  # Empty until the cluster exists.
  {{- if .Values.plainManifest }}
  - { name: GROUP, value: "" }
  {{- else }}
  - { name: QUORATE_EXPECTED_GROUP, valueFrom: { configMapKeyRef: { name: {{ .Release.Name }}-group, key: group, optional: true } } }
  {{- end }}
  - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: MEMBERS, valueFrom: { configMapKeyRef: { name: {{ .Release.Name }}, key: members } } }
  {{- if include "quorate.tls" . }}
  - { name: QUORATE_ADMIN, value: "https://$(POD).{{ include "quorate.domain" . }}:8001" }
  - { name: QUORATE_CACERT, value: /tls/ca.crt }
  {{- end }}
  {{- with .Values.backups.endpoint }}
  - { name: AWS_ENDPOINT_URL, value: {{ quote . }} }
  {{- end }}
  {{- with .Values.backups.region }}
  - { name: AWS_REGION, value: {{ quote . }} }
  {{- end }}
envFrom:
  - { secretRef: { name: {{ include "quorate.secret" . }} } }
  {{- with .Values.backups.existingSecret }}
  - { secretRef: { name: {{ . }} } }
  {{- end }}
volumeMounts:
  - { name: data, mountPath: /data }
  {{- if include "quorate.tls" . }}
  - { name: tls, mountPath: /tls, readOnly: true }
  {{- end }}
{{- end }}

{{- /* The `maxmemory` for these resources, in MB. `auto` follows `fitting_maxmemory` in common/src/headroom. */}}
{{- define "quorate.maxmemory" }}
{{- $limit := mul (regexFind "[0-9]+" .memory) (ternary 1024 1 (hasSuffix "Gi" .memory)) }}
{{- if eq (toString .maxmemoryPercent) "auto" }}
{{- $byFormula := div (mul (sub $limit 150) 4) 5 }}
{{- max $byFormula (div $limit 2) }}
{{- else }}
{{- div (mul $limit .maxmemoryPercent) 100 }}
{{- end }}
{{- end }}

{{- /* The settings of a member, as a list of flags. */}}
{{- define "quorate.flags" }}
{{- $all := dict "dir" "/data/quorate" "bind" "0.0.0.0" "peer" "0.0.0.0:17001" "admin" "0.0.0.0:8001" }}
{{- $all = merge $all (dict "initial-members" "$(MEMBERS)" "advertise-peer" (printf "$(POD).%s:17001" (include "quorate.domain" .))) }}
{{- if .Values.placement.zoneFromNode }}{{ $all = set $all "config" "/data/zone.toml" }}{{ end }}
{{- if .Values.plainManifest }}{{ $all = set $all "expected-group" "$(GROUP)" }}{{ end }}

{{- with .Values.resources }}{{ if .maxmemoryPercent }}
{{- $all = set $all "maxmemory" (printf "%smb" (include "quorate.maxmemory" .)) }}
{{- end }}{{ end }}

{{- if include "quorate.tls" . }}
{{- $all = merge $all (dict "tls-cert-file" "/tls/tls.crt" "tls-key-file" "/tls/tls.key" "tls-ca-cert-file" "/tls/ca.crt") }}
{{- $all = merge $all (dict "port" "0" "tls-port" "7001" "tls-auth-clients" "no" "tls-replication" "yes" "tls-admin" "yes") }}
{{- end }}
{{- if .Values.service.sentinel }}{{ $all = set $all "sentinel-port" "26379" }}{{ end }}
{{- if .Values.service.cluster }}{{ $all = set $all "cluster-client-port" "7101" }}{{ end }}
{{- with .Values.backups }}{{ if .url }}
{{- $all = merge $all (dict "backup-dir" .url "backup-interval" .interval "backup-keep" .keep) }}
{{- end }}{{ end }}

{{- range $name, $value := .Values.settings }}{{ $all = set $all $name $value }}{{ end }}
{{- range $name, $value := $all }}
{{- if kindIs "bool" $value }}{{ $value = ternary "yes" "no" $value }}{{ else if kindIs "float64" $value }}{{ $value = int64 $value }}{{ end }}
- {{ printf "--%s=%v" $name $value | quote }}
{{- end }}
{{- end }}
