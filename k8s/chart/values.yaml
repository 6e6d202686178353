# All values and their defaults. RELEASE stands for the name of the Helm release.
#
# Each component (node, storage, ingest, query, backup and kafka) has the same values for its pods.
# `cpu` is a request, and `memory` is both the request and the limit. `resources` overrides them:
# limits.cpu also caps `cpu`, and a memory request or limit alone serves as both. nodeSelector,
# tolerations, affinity, initContainers, extraVolumes and extraVolumeMounts have Kubernetes' format.
# An init container's securityContext is merged over that of the chart's containers.

# `single` or `cluster`. The mode of a release cannot change.
mode: single

image:
  # Required. Build the image from k8s/Dockerfile and push it to your registry.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets.
  pullSecrets: []

# An existing Secret with the keys admin-token and, for a cluster, cluster-secret. The default is
# RELEASE. The chart never creates or changes a Secret.
secretName: ""

# Settings of all nodes, from docs/reference/settings.md. The `settings` of a component override
# them, and are the only place for shards and query_spill_bytes. The chart refuses secrets and the
# settings that it derives, such as addresses and paths.
settings:
  log_format: json
  flush_bytes: 64MiB

# More environment variables of all nodes and the backup job, such as ALLUVIUM_ALERT_TARGET from a
# Secret. They override those from objectStore.secretName and backup.secretName.
extraEnv: []

# The volume of the single node, or of each storage node.
volume:
  size: 100Gi
  # The default is the default class of the Kubernetes cluster.
  storageClassName: ""

tls:
  enabled: false
  # Existing Secrets with the keys tls.crt, tls.key and ca.crt. The defaults are RELEASE-tls for
  # clients, and RELEASE-rpc-tls for mutual TLS between the nodes of a cluster.
  secretName: ""
  rpcSecretName: ""
  # If the certificate for clients is from a public CA, a DNS name for which it is valid. Its Secret
  # then needs no ca.crt. In a node's pod, this name resolves to the pod itself.
  publicName: ""

# Port 1883, or 8883 with TLS, on the Service for writes.
mqtt:
  enabled: false

# Port 2560 on the Service for queries.
postgres:
  enabled: false

zones:
  # Whether a storage pod stays pending if it would make the spread over zones uneven.
  required: false

objectStore:
  # s3://bucket/prefix, or such a gs:// or az:// URL, enables the object store for old days.
  url: ""
  # An existing Secret whose keys are AWS_*, GOOGLE_* or AZURE_* variables.
  secretName: ""

backup:
  # Such a URL, or file:///backups/directory, enables the CronJob.
  url: ""
  # For an object store, an existing Secret whose keys are its variables.
  secretName: ""
  # For files, an existing volume claim. It is mounted at /backups.
  claimName: ""
  # The URL at which the job reaches the database. The default is the Service for queries. It is
  # required with tls.publicName.
  serverUrl: ""
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  # The number of backups to keep. 0 keeps all.
  keep: 0
  cpu: 250m
  memory: 1Gi
  nodeSelector: {}
  tolerations: []
  resources: {}
  affinity: {}
  initContainers: []
  extraVolumes: []
  extraVolumeMounts: []

kafka:
  # kafka://[USER@]HOST[:PORT], or kafkas:// for TLS, enables the subscriber.
  url: ""
  # Each is TOPIC=DB.TABLE for JSON, or TOPIC=DB for line protocol.
  topics: []
  # For a user in the URL: plain (the default), scram-sha-256 or scram-sha-512.
  saslMechanism: ""
  # An existing Secret with the user's password, in the key `password`.
  secretName: ""
  # An existing Secret with the brokers' CA, in the key `ca.crt`. The default is the public CAs.
  caSecretName: ""
  # An existing Secret with the subscriber's access token, in the key `token`. The token needs the
  # permissions read and write. The default is RELEASE-kafka.
  tokenSecretName: ""
  # As backup.serverUrl, for the Service for writes.
  serverUrl: ""
  cpu: 250m
  memory: 1Gi
  nodeSelector: {}
  tolerations: []
  resources: {}
  affinity: {}
  initContainers: []
  extraVolumes: []
  extraVolumeMounts: []

# The Services for clients.
service:
  type: ClusterIP
  # For the type LoadBalancer, the CIDR ranges that may connect. The default is all.
  loadBalancerSourceRanges: []
  annotations: {}

# An Ingress for HTTP. With tls.enabled, most controllers need an annotation to connect by HTTPS.
ingress:
  enabled: false
  className: ""
  annotations: {}
  # Each has a `host` and optional `paths`. A path has a `path` (/), a `pathType` (Prefix) and a
  # `service`, which is query (the default) or ingest.
  hosts: []
  # As in an Ingress.
  tls: []

# A PodMonitor of the Prometheus Operator for all nodes.
podMonitor:
  enabled: false
  labels: {}
  # More fields of its endpoint, such as interval or relabelings.
  endpoint: {}

networkPolicy:
  enabled: true
  # The peers that may reach the ports for clients, as in the `from` of a NetworkPolicy. Include
  # Prometheus and the ingress controller. The default is all.
  clients: []

serviceAccount:
  # If false, `name` must be an existing account, and `annotations` are not applied.
  create: true
  # The default is RELEASE.
  name: ""
  annotations: {}

# These apply to all pods, including those of the backup job.
podAnnotations: {}
# The chart's own labels take precedence, because selectors use them.
podLabels: {}
# Set a key to null to remove it, such as the three IDs where the platform assigns them.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# A node uses 80 % of its memory limit as its memory_bytes. `serviceAnnotations` apply only to the
# Service of that component, and override service.annotations.

# The only component of the mode `single`.
node:
  cpu: 500m
  memory: 2Gi
  settings:
    # The binary's default would depend on the cores of the machine.
    shards: 2
    query_spill_bytes: 4GiB
  nodeSelector: {}
  tolerations: []
  resources: {}
  affinity: {}
  initContainers: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAnnotations: {}

# The pods of the mode `cluster`. They also serve writes and queries, unless these have their own.
# A podAntiAffinity in `affinity` replaces the rule that no two of them share a machine.
storage:
  # The number of pods, at least 3.
  replicas: 3
  cpu: 1
  memory: 8Gi
  # An existing PriorityClass. By default the chart creates one, which needs cluster-wide rights.
  priorityClassName: ""
  settings:
    shards: 12
  nodeSelector: {}
  tolerations: []
  resources: {}
  affinity: {}
  initContainers: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAnnotations: {}

# Optional autoscaled pods for writes. Without them, RELEASE-ingest selects the storage pods.
ingest:
  enabled: false
  minReplicas: 3
  maxReplicas: 12
  cpu: 1
  memory: 1Gi
  # The size limit of the pod's emptyDir. It must exceed query_spill_bytes.
  scratchSize: 1Gi
  # Overrides service.type for RELEASE-ingest, also without `enabled`.
  serviceType: ""
  settings:
    query_spill_bytes: 512MiB
  nodeSelector: {}
  tolerations: []
  resources: {}
  affinity: {}
  initContainers: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAnnotations: {}

# The same for queries and RELEASE-query.
query:
  enabled: false
  minReplicas: 3
  maxReplicas: 12
  cpu: 1
  memory: 4Gi
  scratchSize: 20Gi
  serviceType: ""
  settings:
    query_spill_bytes: 10GiB
  nodeSelector: {}
  tolerations: []
  resources: {}
  affinity: {}
  initContainers: []
  extraVolumes: []
  extraVolumeMounts: []
  serviceAnnotations: {}

# Permits an upgrade that the chart has refused as dangerous. The error gives the number, which is
# valid for that one upgrade.
confirmRevision: 0
