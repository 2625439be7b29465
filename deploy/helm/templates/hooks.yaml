{{- if not .Values.plainManifest }}
{{- $name := .Release.Name }}
{{- $first := dict "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" "helm.sh/hook-weight" "-2" }}
{{- $pods := list }}{{ range until (int .Values.members) }}{{ $pods = append $pods (printf "%s-%d" $name .) }}{{ end }}
{{- $claims := list }}{{ range untilStep (int .Values.members) 65 1 }}{{ $claims = append $claims (printf "data-%s-%d" $name .) }}{{ end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-hooks
  annotations: {{ toJson $first }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-hooks
  annotations: {{ toJson $first }}
rules:
  - { apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $name }}] }
  - { apiGroups: [""], resources: [pods], verbs: [get], resourceNames: {{ toJson $pods }} }
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create], resourceNames: {{ toJson $pods }} }
  # Not those of the members that stay.
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [delete], resourceNames: {{ toJson $claims }} }
  - { apiGroups: [""], resources: [configmaps{{ if not .Values.existingSecret }}, secrets{{ end }}], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-hooks
  annotations: {{ toJson $first }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-hooks }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-hooks, namespace: {{ .Release.Namespace }} }

{{- /* A Job generates the Secret, because a template would generate another one whenever it is rendered without the cluster. */}}
{{- $hooks := dict "shrink" "pre-upgrade,pre-rollback" "roll" "post-install,post-upgrade,post-rollback" }}
{{- if not .Values.existingSecret }}{{ $hooks = set $hooks "secret" "pre-install" }}{{ end }}
{{- range $hook, $events := $hooks }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $hook }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: { app: {{ $name }}-hooks }
    spec:
      {{- include "quorate.pod" $ | nindent 6 }}
      serviceAccountName: {{ $name }}-hooks
      restartPolicy: Never
      # It can be interrupted at any time.
      terminationGracePeriodSeconds: 1
      containers:
        - name: {{ $hook }}
          {{- include "quorate.container" $ | nindent 10 }}
          resources: { requests: { cpu: 10m, memory: 64Mi }, limits: { memory: 64Mi } }
          env:
            - name: QUORATE_ADMIN_TOKEN
              valueFrom: { secretKeyRef: { name: {{ include "quorate.secret" $ }}, key: QUORATE_ADMIN_TOKEN, optional: {{ ne $hook "roll" }} } }
          args:
            - kubernetes
            - {{ $hook }}
            - {{ $name }}
            - --members={{ include "quorate.members" $ }}
            - --wait={{ int $.Values.upgrade.timeoutSeconds }}
            {{- if $.Values.upgrade.allowDowntime }}
            - --allow-downtime
            {{- end }}
      {{- with include "quorate.tls" $ }}
            - --cacert=/tls/ca.crt
          volumeMounts:
            - { name: tls, mountPath: /tls, readOnly: true }
      volumes:
        - { name: tls, secret: { secretName: {{ . }}, items: [{ key: ca.crt, path: ca.crt }], optional: {{ ne $hook "roll" }} } }
      {{- end }}
{{- end }}
{{- end }}
