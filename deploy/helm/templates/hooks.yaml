{{- /* The Job `prepare` runs before the manifests are applied, and `roll` afterwards. src/cli/kubernetes has their code. */}}
{{- if and (include "quorate.enabled" .) (not .Values.plainManifest) }}
{{- $name := include "quorate.name" . }}
{{- $roles := include "quorate.roles" . | fromJson }}

{{- /* The names of the wanted pods and of their claims, and those of all other claims that a release may have had. */}}
{{- $sets := list }}{{ $pods := list }}{{ $wantedClaims := list }}{{ $otherClaims := list }}
{{- range $suffix, $numbers := dict "" (list .Values.members 65) "-witness" (list $roles.witness 1) "-learner" (list $roles.learner 16) }}
{{- $set := print $name $suffix }}
{{- $sets = append $sets $set }}
{{- range until (last $numbers) }}
{{- if lt . (int (first $numbers)) }}
{{- $pods = append $pods (printf "%s-%d" $set .) }}
{{- $wantedClaims = append $wantedClaims (printf "data-%s-%d" $set .) }}
{{- else }}
{{- $otherClaims = append $otherClaims (printf "data-%s-%d" $set .) }}
{{- end }}
{{- end }}
{{- end }}
{{- $formerName := ternary nil .Release.Name (or (eq $name .Release.Name) (not (empty .Values.fullnameOverride))) }}

{{- /* The objects that `prepare` submits in a dry run. */}}
{{- $manifests := list }}
{{- if ne (toString .Values.upgrade.dryRun) "false" }}
{{- range $file := list "members" "network" "monitoring" }}
{{- range include (printf "%s/%s.yaml" $.Template.BasePath $file) $ | splitList "\n---\n" }}
{{- $object := fromYaml . }}
{{- if or $object.spec (eq (toString $object.kind) "ServiceAccount") }}{{ $manifests = append $manifests $object }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{- $plan := dict "fingerprint" (include "quorate.fingerprint" .) "flags" (include "quorate.flags" . | fromYamlArray) }}
{{- $plan = set $plan "defaults" (ternary (list) (list "change-log") (hasKey (.Values.settings | default dict) "change-log")) }}
{{- $plan = set $plan "restore" (.Values.backups.restore | default list) }}
{{- $plan = set $plan "generatesSecret" (empty .Values.existingSecret) }}
{{- $plan = set $plan "formerName" $formerName }}
{{- $plan = set $plan "roles" $roles }}

{{- /* Argo CD would run Helm's later hook only once all pods are ready. As a `Sync` hook, it can replace a broken pod. */}}
{{- $before := dict "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" "argocd.argoproj.io/hook" "PreSync" }}
{{- $after := dict "helm.sh/hook" "post-install,post-upgrade,post-rollback" "argocd.argoproj.io/hook" "Sync" }}
{{- $first := merge (dict "helm.sh/hook-weight" "-2" "argocd.argoproj.io/sync-wave" "-2") $before }}
{{- $temporary := dict "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $temporary = set $temporary "argocd.argoproj.io/hook-delete-policy" "BeforeHookCreation,HookSucceeded" }}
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
  - { apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: {{ toJson $sets }} }
  - { apiGroups: [batch], resources: [jobs], verbs: [get, delete], resourceNames: [{{ $name }}-roll] }
  - { apiGroups: [""], resources: [pods], verbs: [get], resourceNames: {{ toJson $pods }} }
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create], resourceNames: {{ toJson $pods }} }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [patch], resourceNames: {{ concat $wantedClaims $otherClaims | toJson }} }
  # Not those of the members that stay, because this role outlives the release.
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [delete], resourceNames: {{ toJson $otherClaims }} }
  - { apiGroups: [""], resources: [configmaps], verbs: [get, patch], resourceNames: [{{ $name }}-group] }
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
---
# After a failed shrink, `roll` replaces the volumes of removed members that are wanted again. This role lasts only while it runs.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-roll
  annotations: {{ merge (dict) $after $first $temporary | toJson }}
rules:
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [delete], resourceNames: {{ toJson $wantedClaims }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-roll
  annotations: {{ merge (dict) $after $first $temporary | toJson }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-roll }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-hooks, namespace: {{ .Release.Namespace }} }
{{- if $manifests }}
---
# A dry run needs the permission for the real change, so this role lasts only while `prepare` runs.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-dry-run
  annotations: {{ merge (dict) $first $temporary | toJson }}
rules:
  {{- range $manifests }}
  - apiGroups: [{{ regexReplaceAll "/?[^/]*$" .apiVersion "" | quote }}]
    resources: [{{ regexReplaceAll "y$" (lower .kind) "ie" }}s]
    resourceNames: [{{ .metadata.name }}]
    verbs: [get, update]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-dry-run
  annotations: {{ merge (dict) $first $temporary | toJson }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-dry-run }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}-hooks, namespace: {{ .Release.Namespace }} }
{{- end }}

{{- range $job, $phase := dict "prepare" $before "roll" $after }}
{{- $isFirst := eq $job "prepare" }}
{{- $hooks := $.Values.hooks | default dict }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $job }}
  annotations: {{ merge (dict "helm.sh/hook-output-log-policy" "hook-failed") $phase $temporary | toJson }}
spec:
  # A hook that has given up or rejected the operation is not repeated, but one that was killed or evicted is.
  backoffLimit: 3
  podFailurePolicy:
    rules:
      - { action: Ignore, onPodConditions: [{ type: DisruptionTarget }] }
      - { action: FailJob, onExitCodes: { operator: NotIn, values: [137, 143] } }
  # Ends a Job whose pod cannot start.
  activeDeadlineSeconds: {{ add $.Values.upgrade.timeoutSeconds 300 }}
  template:
    metadata:
      labels: {{ merge (dict "app" (printf "%s-hooks" $name)) ($hooks.podLabels | default dict) | toJson }}
      annotations: {{ $hooks.podAnnotations | default dict | toJson }}
    spec:
      {{- include "quorate.pod" $ | nindent 6 }}
      serviceAccountName: {{ $name }}-hooks
      restartPolicy: Never
      # It can be interrupted at any time.
      terminationGracePeriodSeconds: 1
      containers:
        - name: {{ $job }}
          {{- include "quorate.container" $ | nindent 10 }}
          resources: { requests: { cpu: 10m, memory: 64Mi }, limits: { memory: 64Mi } }
          env:
            # Kubernetes would expand $(NAME) in the value.
            - name: QUORATE_PLAN
              value: {{ merge (dict "manifests" (ternary $manifests list $isFirst)) $plan | toJson | replace "$" "$$" | quote }}
            - { name: POD_IP, valueFrom: { fieldRef: { fieldPath: status.podIP } } }
            - name: QUORATE_ADMIN_TOKEN
              valueFrom: { secretKeyRef: { name: {{ include "quorate.secret" $ }}, key: QUORATE_ADMIN_TOKEN, optional: {{ $isFirst }} } }
          command:
            - sh
            - -ec
            {{- if $isFirst }}
            - |
              {{- if or $roles.witness $roles.learner }}
              if quorate --version | grep -q '^quorate 0\.[56]\.'; then
                echo "A witness and learners need version 0.7; nothing was changed. Set a newer image."
                exit 1
              fi
              {{- end }}
              {{ include "quorate.isOldImage" $ }} || exec quorate kubernetes prepare "$@"
              {{- if or $.Values.backups.keySecret $.Values.backups.kmsKeyId $.Values.backups.addressingStyle }}
              echo "Version 0.5 would ignore backups.keySecret, kmsKeyId and addressingStyle; nothing was changed. Set a newer image."
              exit 1
              {{- end }}
              {{- if not $.Values.existingSecret }}
              quorate kubernetes secret "$@"
              {{- end }}
              exec quorate kubernetes shrink "$@"
            {{- else }}
            - |
              {{ include "quorate.isOldImage" $ }} || exec quorate kubernetes finish "$@"
              exec quorate kubernetes roll "$@"
            {{- end }}
            - {{ $job }}
          args:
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
        - { name: tls, secret: { secretName: {{ . }}, items: [{ key: ca.crt, path: ca.crt }], optional: {{ $isFirst }} } }
      {{- end }}
{{- end }}
{{- end }}
