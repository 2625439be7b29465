# Three members. See docs/deploy.md.
apiVersion: v1
kind: Service
metadata:
  name: quorate
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: quorate }
  ports:
    - { name: admin, port: 8001 }
    - { name: peers, port: 17001 }
---
# For clients: any ready member serves them.
apiVersion: v1
kind: Service
metadata:
  name: quorate-clients
spec:
  selector: { app: quorate }
  ports:
    - { name: redis, port: 6379, targetPort: 7001 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: quorate } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  serviceName: quorate
  replicas: 3
  # All pods must start before the first is ready.
  podManagementPolicy: Parallel
  # A rolling update would stop a pod even while another is not ready. Run kubernetes-restart.sh after a change.
  updateStrategy: { type: OnDelete, rollingUpdate: null }
  selector: { matchLabels: { app: quorate } }
  template:
    metadata:
      labels: { app: quorate }
    spec:
      terminationGracePeriodSeconds: 30
      securityContext: { runAsUser: 7001, runAsGroup: 7001, fsGroup: 7001 }
      # The loss of one node must not take the majority.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: { matchLabels: { app: quorate } }
      containers:
        - name: quorate
          image: quorate
          args:
            - serve
            - --dir=/data/quorate
            - --bind=0.0.0.0
            - --peer=0.0.0.0:17001
            - --admin=0.0.0.0:8001
            - --advertise-peer=$(POD).quorate:17001
            - --initial-members=quorate-0.quorate:8001,quorate-1.quorate:8001,quorate-2.quorate:8001
            - --expected-group=$(GROUP)
          env:
            # Empty until the group exists.
            - { name: GROUP, value: "" }
            - { name: POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
          envFrom:
            # QUORATE_SECRET, QUORATE_ADMIN_TOKEN and QUORATE_REQUIREPASS
            - { secretRef: { name: quorate } }
          ports:
            - { containerPort: 7001 }
            - { containerPort: 8001 }
            - { containerPort: 17001 }
          readinessProbe:
            httpGet: { path: /readyz, port: 8001 }
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: { path: /livez, port: 8001 }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
