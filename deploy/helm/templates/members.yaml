{{- if include "quorate.enabled" . }}
{{- $name := include "quorate.name" . }}
{{- $scheme := ternary "HTTP" "HTTPS" (empty (include "quorate.tls" .)) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  annotations: {{ toJson .Values.serviceAccountAnnotations }}
automountServiceAccountToken: false
{{- if .Values.placement.zoneFromNode }}
{{- $role := printf "quorate:%s:%s" .Release.Namespace $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "{{ $role }}" }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }
{{- end }}
---
# Outside of the pods' template, so that another number of members restarts none.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  members: {{ include "quorate.members" . }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  # Otherwise two broken pods would protect each other from the change that mends them.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector: { matchLabels: { app: {{ $name }} } }
{{- $roles := include "quorate.roles" . | fromJson }}
{{- range $role := list "voter" "witness" "learner" }}
{{- $isVoter := eq $role "voter" }}
{{- $replicas := int (ternary $.Values.members (get $roles $role) $isVoter) }}
{{- $values := $.Values }}
{{- /* The pods of all roles share `app`, so one budget, one policy and one domain cover them. */}}
{{- $selector := printf "app: %s" $name }}
{{- if not $isVoter }}
{{- $values = include "quorate.valuesOfRole" (dict "Values" $.Values "role" $role) | fromJson }}
{{- $selector = printf "%s, quorate/role: %s" $selector $role }}
{{- end }}
{{- with and $replicas (dict "Values" $values "Release" $.Release "Chart" $.Chart) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}{{ if not $isVoter }}-{{ $role }}{{ end }}
  {{- if not .Values.plainManifest }}
  annotations: { quorate/chart: {{ quote .Chart.Name }}, quorate/fingerprint: {{ include "quorate.fingerprint" $ | quote }} }
  {{- end }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $replicas }}
  # All pods must start before the first is ready.
  podManagementPolicy: Parallel
  # A rolling update would stop a pod even while another is not ready.
  updateStrategy: { type: OnDelete{{ if .Values.plainManifest }}, rollingUpdate: null{{ end }} }
  selector: { matchLabels: { {{ $selector }} } }
  template:
    metadata:
      {{- $hasDataLabel := and (ne $role "witness") (or $roles.witness (not .Values.plainManifest)) }}
      labels: { {{ $selector }}{{ if $hasDataLabel }}, quorate/data: "true"{{ end }} }
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      priorityClassName: {{ quote .Values.placement.priorityClassName }}
      terminationGracePeriodSeconds: {{ get .Values.settings "shutdown-timeout" | default 10 | mul 2 | add 10 }}
      {{- if .Values.placement.onePerNode }}
      # The loss of one node must not take the majority.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: {{ $name }} } }
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.placement.unevenZones }}
          labelSelector: { matchLabels: { app: {{ $name }} } }
      {{- if or .Values.placement.zoneFromNode .Values.backups.restore }}
      initContainers:
      {{- end }}
        {{- if .Values.placement.zoneFromNode }}
        - name: zone
          {{- include "quorate.container" . | nindent 10 }}
          args: [kubernetes, zone, $(NODE), --wait=60]
          workingDir: /data
          resources: { requests: { cpu: 10m, memory: 64Mi }, limits: { memory: 64Mi } }
          env:
            - { name: NODE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount }
        {{- end }}
      {{- with .Values.backups.restore }}
        - name: restore
          {{- include "quorate.memberContainer" $ | nindent 10 }}
          command:
            - sh
            - -c
            - |
              set -e
              # Only the first pod of a cluster that does not exist yet.
              [ "$POD" = {{ $name }}-0 ] && [ -z "$QUORATE_EXPECTED_GROUP" ] || exit 0
              if [ -e quorate ]; then
                [ -e restored-from ] && [ "$(cat restored-from)" != "$*" ] || exit 0
                echo "This volume holds the restore of $(cat restored-from). To restore another backup, uninstall the release and delete its volumes."
                exit 1
              fi
              {{ include "quorate.isOldImage" $ }} || quorate kubernetes vacant {{ $name }} --members="$MEMBERS" --wait=60
              rm -rf restoring
              quorate restore --dir restoring "$@"
              printf %s "$*" > restored-from
              sync -f . && mv restoring quorate && sync -f .
            - restore
          args: {{ toJson . }}
      {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.memberContainer" . | nindent 10 }}
          args:
            - serve
            - --rebuild
            {{- include "quorate.flags" . | trim | nindent 12 }}
          ports:
            - { containerPort: 7001 }
            - { containerPort: 8001 }
            - { containerPort: 17001 }
          readinessProbe:
            httpGet: { path: /readyz, port: 8001, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: { path: /livez, port: 8001, scheme: {{ $scheme }} }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
      {{- if or .Values.placement.zoneFromNode (include "quorate.tls" .) .Values.backups.keySecret .Values.backups.caSecret }}
      volumes:
      {{- end }}
        {{- if .Values.placement.zoneFromNode }}
        # The member itself gets no token.
        - name: account
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
              - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
        {{- end }}
      {{- with include "quorate.tls" . }}
        - { name: tls, secret: { secretName: {{ . }} } }
      {{- end }}
      {{- with .Values.backups.keySecret }}
        - { name: backup-key, secret: { secretName: {{ quote . }}, items: [{ key: key, path: key }] } }
      {{- end }}
      {{- with .Values.backups.caSecret }}
        - { name: backup-ca, secret: { secretName: {{ quote . }}, items: [{ key: ca.crt, path: ca.crt }] } }
      {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: {{ .Values.storage.size }} } }
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
{{- end }}
{{- end }}
{{- end }}
