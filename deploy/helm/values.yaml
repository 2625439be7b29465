# docs/kubernetes.md explains the chart.

# For the `condition` of a parent chart.
enabled: true
# The name of the objects. By default it is that of the release, and RELEASE-CHART in a subchart. Another name is another cluster.
fullnameOverride: ""

# Built from deploy/Dockerfile, with the version of this chart.
image: quorate
imagePullSecrets: []

# The members that vote and have the data.
members: 3

# A further member that votes, but has no data. With it, two members survive the loss of either. Beside an odd number, it adds no safety.
witness:
  enabled: false
  # Its memory does not grow with the data.
  cpu: 250m
  memory: 512Mi
  # Allow `witness-log-bytes` (1gb) for each shard, and 1Gi more. Kubernetes allows no later change.
  storageSize: 10Gi
  # These replace the ones in `placement`, so that the witness can run in a third place.
  nodeSelector: {}
  tolerations: []

# Further members that have the data, but do not vote. They get the read replicas of tenants first.
learners: 0

# Set this if the first address of a pod is an IPv6 address.
ipv6: false
# false: the platform chooses the user and the group of the pods, as OpenShift does.
fixedUser: true

resources:
  cpu: "1"
  # In Mi or Gi.
  memory: 4Gi
  # `memory` is also the limit, and must be at least 1.25 × `maxmemory` + 150 MB. auto: the largest `maxmemory` that fits.
  # A number: this share of `memory`. 0: set neither the limit nor `maxmemory`.
  maxmemoryPercent: auto

# Kubernetes allows no later change of these.
storage:
  # For a full member, allow three times `maxmemory`, and 1Gi for the log (docs/deploy.md).
  size: 10Gi
  className: ""

placement:
  # Without this, the loss of one node can take the majority.
  onePerNode: true
  # This needs a ClusterRole that reads nodes.
  zoneFromNode: true
  # DoNotSchedule insists on an even spread over the zones, and on nodes that have a zone.
  unevenZones: ScheduleAnyway
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

# A Secret with QUORATE_SECRET, QUORATE_ADMIN_TOKEN, QUORATE_VIEWER_TOKEN and QUORATE_REQUIREPASS.
# Without one, the chart generates a Secret with the name of the release, once.
existingSecret: ""

# With either of these, all ports require TLS.
tls:
  # A Secret with tls.crt, tls.key and ca.crt.
  existingSecret: ""
  # An issuer of cert-manager that provides ca.crt, such as {name: my-ca, kind: ClusterIssuer}.
  issuerRef: {}

service:
  type: ClusterIP
  annotations: {}
  # Open the ports 26379 and 7101. With TLS, both require it.
  sentinel: false
  cluster: false

backups:
  # s3://BUCKET/PREFIX. It also turns on `change-log`, so that the changes of `default` are archived.
  url: ""
  interval: 24h
  keep: 7
  # Empty for AWS.
  endpoint: ""
  region: ""
  # path or virtual. Empty: virtual for AWS, and path for another endpoint.
  addressingStyle: ""
  # A Secret whose ca.crt replaces the system's authorities for the store.
  caSecret: ""
  # For a web identity that is not checked by AWS.
  stsEndpoint: ""
  # A Secret whose `key` is a file from age-keygen. The members encrypt backups and archives with it.
  keySecret: ""
  # The store encrypts the objects with this KMS key.
  kmsKeyId: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. For a web identity, annotate the service account instead.
  existingSecret: ""
  # The arguments of `quorate restore` for a new cluster, such as [s3://BUCKET/PREFIX/NAME.backup].
  restore: []

serviceAccountAnnotations: {}
podAnnotations: {}

# For the pods of the Jobs. A service mesh must give them no sidecar that outlives them.
hooks:
  podAnnotations: {}
  podLabels: {}

# These need the Prometheus Operator.
monitoring:
  serviceMonitor: false
  alerts: false
  labels: {}

# Only members reach the port for peers. The lists have NetworkPolicyPeers; an empty one admits everybody.
networkPolicy:
  enabled: true
  clientsFrom: []
  adminFrom: []

upgrade:
  # Keep this below the --timeout of Helm.
  timeoutSeconds: 280
  # Also restart members that hold a shard with fewer than three replicas.
  allowDowntime: false
  # Ask Kubernetes first whether it accepts the changes. For that time, a Job may update the release's objects.
  dryRun: true

# Any other setting of docs/settings.md. Tenant settings apply to `default`.
settings:
  # Some clients refuse to write through the Service otherwise.
  follower-role: master

# Renders deploy/kubernetes.yaml: for any namespace, and without hooks.
plainManifest: false
