{{- /* With --reuse-values, Helm leaves out the defaults of values that the installed chart lacked. So each value that 0.5.0 lacks may be nil. */}}

{{- /* Empty if the chart renders nothing. */}}
{{- define "quorate.enabled" }}{{ if ne (toString .Values.enabled) "false" }}true{{ end }}{{ end }}

{{- /* The name of the StatefulSet, with which the names of all objects begin. */}}
{{- define "quorate.name" }}
{{- $name := .Values.fullnameOverride | default .Release.Name }}
{{- if and (not .Values.fullnameOverride) (not .Chart.IsRoot) (not (include "quorate.hasReleaseName" .)) }}
{{- $name = printf "%s-%s" .Release.Name (.Chart.Name | lower | replace "_" "-") }}
{{- end }}
{{- /* Kubernetes appends a hash to the name, in a label of at most 63 characters. */}}
{{- if gt (len $name) 52 }}{{ fail (printf "The name %s has more than 52 characters. Set a shorter fullnameOverride" $name) }}{{ end }}
{{- $name }}
{{- end }}

{{- /* Not empty if this subchart has a cluster with the bare name of the release, as version 0.5.0 created it. */}}
{{- define "quorate.hasReleaseName" }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- $isOurs := eq (dig "metadata" "annotations" "quorate/chart" $.Chart.Name .) $.Chart.Name }}
{{- range .spec.template.spec.containers }}{{ if and $isOurs (eq .name "quorate") }}true{{ end }}{{ end }}
{{- end }}
{{- end }}

{{- /* Lets a hook see whether the StatefulSet has the values of its own operation. */}}
{{- define "quorate.fingerprint" }}{{ list .Chart.Version .Values | toJson | sha256sum }}{{ end }}

{{- /* A shell condition: the image has version 0.5, and so lacks the newer hooks. */}}
{{- define "quorate.isOldImage" }}quorate --version | grep -q '^quorate 0\.5\.'{{ end }}

{{- define "quorate.secret" }}{{ .Values.existingSecret | default (include "quorate.name" .) }}{{ end }}

{{- /* The Secret with the certificate; empty without TLS. */}}
{{- define "quorate.tls" }}
{{- if .Values.tls.existingSecret }}{{ .Values.tls.existingSecret }}{{ else if .Values.tls.issuerRef }}{{ include "quorate.name" . }}-tls{{ end }}
{{- end }}

{{- /* What follows the name of a pod in its address. */}}
{{- define "quorate.domain" }}{{ include "quorate.name" . }}{{ if not .Values.plainManifest }}.{{ .Release.Namespace }}.svc{{ end }}{{ end }}

{{- /* The admin URLs of all members. */}}
{{- define "quorate.members" }}
{{- range until (int .Values.members) }}
{{- if . }},{{ end }}http{{ if include "quorate.tls" $ }}s{{ end }}://{{ include "quorate.name" $ }}-{{ . }}.{{ include "quorate.domain" $ }}:8001
{{- end }}
{{- end }}

{{- /* As JSON: the wanted number of pods for each role that has a StatefulSet of its own, named NAME-ROLE. */}}
{{- define "quorate.roles" }}
{{- $roles := dict "witness" (ternary 1 0 (eq (toString (.Values.witness).enabled) "true")) "learner" (int .Values.learners) }}
{{- if and (or $roles.witness $roles.learner) (gt (len (include "quorate.name" .)) 44) }}
{{- fail "With a witness or learners, the name may have 44 characters at most. Set a shorter fullnameOverride" }}
{{- end }}
{{- toJson $roles }}
{{- end }}

{{- /* As JSON: the values for the pods of a role. */}}
{{- define "quorate.valuesOfRole" }}
{{- $values := deepCopy .Values }}
{{- $_ := set $values "settings" (merge (dict "join-as" .role) ($values.settings | default dict)) }}
{{- $_ = set $values.backups "restore" list }}
{{- if eq .role "witness" }}
{{- with $values.witness }}
{{- $_ = set $values "resources" (dict "cpu" (.cpu | default "250m") "memory" (.memory | default "512Mi") "maxmemoryPercent" "auto") }}
{{- $_ = set $values.storage "size" (.storageSize | default "10Gi") }}
{{- $_ = set $values.placement "nodeSelector" (.nodeSelector | default dict) }}
{{- $_ = set $values.placement "tolerations" (.tolerations | default list) }}
{{- end }}
{{- /* It has nothing to back up, and the others' limits would not fit its memory. */}}
{{- $_ = set $values "backups" dict }}
{{- $_ = set $values "settings" (omit $values.settings "maxmemory" "memory-limit") }}
{{- end }}
{{- toJson $values }}
{{- end }}

{{- /* What all pods have, and all containers, for the Pod Security level `restricted`. */}}
{{- define "quorate.pod" -}}
# A Service named like a setting would otherwise set it.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- if ne (toString .Values.fixedUser) "false" }}
  runAsUser: 7001
  runAsGroup: 7001
  fsGroup: 7001
  {{- end }}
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
  - { name: QUORATE_EXPECTED_GROUP, valueFrom: { configMapKeyRef: { name: {{ include "quorate.name" . }}-group, key: group, optional: true } } }
  {{- end }}
  - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  - { name: MEMBERS, valueFrom: { configMapKeyRef: { name: {{ include "quorate.name" . }}, key: members } } }
  {{- if include "quorate.tls" . }}
  - { name: QUORATE_ADMIN, value: "https://$(POD).{{ include "quorate.domain" . }}:8001" }
  - { name: QUORATE_CACERT, value: /tls/ca.crt }
  {{- else if .Values.ipv6 }}
  - { name: QUORATE_ADMIN, value: "http://[::1]:8001" }
  {{- end }}
  {{- with .Values.backups.endpoint }}
  - { name: AWS_ENDPOINT_URL_S3, value: {{ quote . }} }
  {{- end }}
  {{- with .Values.backups.stsEndpoint }}
  - { name: AWS_ENDPOINT_URL_STS, value: {{ quote . }} }
  {{- end }}
  {{- with .Values.backups.addressingStyle }}
  - { name: QUORATE_S3_ADDRESSING_STYLE, value: {{ quote . }} }
  {{- end }}
  {{- with .Values.backups.kmsKeyId }}
  - { name: QUORATE_S3_KMS_KEY_ID, value: {{ quote . }} }
  {{- end }}
  {{- if .Values.backups.keySecret }}
  - { name: QUORATE_BACKUP_KEY_FILE, value: /backup-key/key }
  {{- end }}
  {{- if .Values.backups.caSecret }}
  - { name: AWS_CA_BUNDLE, value: /backup-ca/ca.crt }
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
  {{- if .Values.backups.keySecret }}
  - { name: backup-key, mountPath: /backup-key, readOnly: true }
  {{- end }}
  {{- if .Values.backups.caSecret }}
  - { name: backup-ca, mountPath: /backup-ca, readOnly: true }
  {{- end }}
{{- end }}

{{- /* The `maxmemory` for these resources, in MB. `auto` follows `fitting_maxmemory` in common/src/memory/marks.rs. */}}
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
{{- if .Values.ipv6 }}{{ $all = merge (dict "bind" ":: -0.0.0.0" "peer" "[::]:17001" "admin" "[::]:8001") $all }}{{ end }}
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
{{- $all = merge $all (dict "backup-dir" .url "backup-interval" .interval "backup-keep" .keep "change-log" "yes") }}
{{- end }}{{ end }}

{{- range $name, $value := .Values.settings }}{{ $all = set $all $name $value }}{{ end }}
{{- range $name, $value := $all }}
{{- if kindIs "bool" $value }}{{ $value = ternary "yes" "no" $value }}{{ else if kindIs "float64" $value }}{{ $value = int64 $value }}{{ end }}
- {{ printf "--%s=%v" $name $value | quote }}
{{- end }}
{{- end }}
