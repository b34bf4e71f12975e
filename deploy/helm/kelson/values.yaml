# The names and meanings are those of Bitnami's chart for etcd, so that its values go on working. What this chart does not know is refused by
# name (values.schema.json), never ignored.

global:
  # Overrides image.registry.
  imageRegistry: ""
  imagePullSecrets: []
  # For the members' volumes, the first of global.storageClass, persistence.storageClass and global.defaultStorageClass applies.
  storageClass: ""
  defaultStorageClass: ""

nameOverride: ""
fullnameOverride: ""
namespaceOverride: ""
commonLabels: {}
commonAnnotations: {}
clusterDomain: cluster.local
# Further objects, as objects or as texts that are templates.
extraDeploy: []

# The image of packages/image, with the tag that ends in -bitnami.
image:
  registry: ""
  repository: kelson
  # The chart's appVersion with -bitnami.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []
  debug: false

auth:
  rbac:
    # The user root has a password, and nobody gets in without one.
    create: true
    # Where create is false: everybody gets in.
    allowNoneAuthentication: true
    # Random, and kept over upgrades and reinstalls. Set it or existingSecret if you render with `helm template`, as Argo CD does.
    # To change it later, run `etcdctl user passwd root` first. Quote a password that looks like a number.
    rootPassword: ""
    # Overrides rootPassword.
    existingSecret: ""
    existingSecretPasswordKey: ""
  token:
    enabled: true
    # jwt or simple
    type: jwt
    privateKey:
      filename: jwt-token.pem
      # Made by the chart, and kept over upgrades.
      existingSecret: ""
    # ES384 and ES512 need existingSecret. Delete the generated Secret before you change to another type of key.
    signMethod: RS256
    ttl: 10m
  # Secrets with the files below.
  client:
    secureTransport: false
    useAutoTLS: false
    existingSecret: ""
    enableAuthentication: false
    certFilename: cert.pem
    certKeyFilename: key.pem
    caFilename: ""
  peer:
    secureTransport: false
    useAutoTLS: false
    existingSecret: ""
    enableAuthentication: false
    certFilename: cert.pem
    certKeyFilename: key.pem
    caFilename: ""

autoCompactionMode: ""
autoCompactionRetention: ""
initialClusterToken: etcd-cluster-k8s
# "existing" for members that join a cluster that runs: after `etcdctl member add`. Empty it again once they run: with it no snapshot is restored.
initialClusterState: ""
# A member whose volume is lost or corrupt rejoins by itself. A new cluster waits for all its Pods.
selfHeal: true
logLevel: info
# An etcd.yaml, which is then read instead of every variable.
configuration: ""
# A ConfigMap with the key etcd.yaml. Overrides configuration. Both are for a single member.
existingConfigmap: ""
extraEnvVars: []
extraEnvVarsCM: ""
extraEnvVarsSecret: ""
command: []
args: []

# To change this for a running cluster, see "Scale" in docs/src/run/kubernetes.md.
replicaCount: 1
updateStrategy:
  type: RollingUpdate
podManagementPolicy: Parallel
automountServiceAccountToken: false
hostAliases: []
lifecycleHooks: {}
containerPorts:
  client: 2379
  peer: 2380
  metrics: 9090
podSecurityContext:
  enabled: true
  fsGroupChangePolicy: OnRootMismatch
  fsGroup: 1001
containerSecurityContext:
  enabled: true
  runAsUser: 1001
  runAsGroup: 1001
  runAsNonRoot: true
  privileged: false
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
  seccompProfile:
    type: RuntimeDefault
resources: {}
livenessProbe:
  enabled: true
  initialDelaySeconds: 10
  periodSeconds: 10
  timeoutSeconds: 15
  successThreshold: 1
  failureThreshold: 8
readinessProbe:
  enabled: true
  initialDelaySeconds: 0
  periodSeconds: 5
  timeoutSeconds: 5
  successThreshold: 1
  failureThreshold: 3
# A start may read a large state or wait for a quorum. A restart helps with neither, so allow a month.
startupProbe:
  enabled: true
  initialDelaySeconds: 0
  periodSeconds: 5
  timeoutSeconds: 5
  successThreshold: 1
  failureThreshold: 525600
customLivenessProbe: {}
customReadinessProbe: {}
customStartupProbe: {}
extraVolumes: []
extraVolumeMounts: []
extraVolumeClaimTemplates: []
initContainers: []
sidecars: []
podAnnotations: {}
podLabels: {}
# soft: members are on different nodes where there are enough; hard: always; "": wherever.
podAntiAffinityPreset: soft
affinity: {}
nodeSelector: {}
tolerations: []
terminationGracePeriodSeconds: ""
schedulerName: ""
priorityClassName: ""
runtimeClassName: ""
topologySpreadConstraints: []
persistentVolumeClaimRetentionPolicy:
  enabled: false
  whenScaled: Retain
  whenDeleted: Retain

service:
  enabled: true
  type: ClusterIP
  clusterIP: ""
  ports:
    client: 2379
    peer: 2380
    metrics: 9090
  nodePorts:
    client: ""
    peer: ""
    metrics: ""
  loadBalancerIP: ""
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  externalIPs: []
  externalTrafficPolicy: Cluster
  annotations: {}
  sessionAffinity: None
  headless:
    annotations: {}

persistence:
  enabled: true
  # "-": none, so that only a volume that is there already fits.
  storageClass: ""
  annotations: {}
  labels: {}
  accessModes: [ReadWriteOnce]
  size: 8Gi
  selector: {}

networkPolicy:
  enabled: true
  # Any Pod can reach the client port. With false, only those labelled FULLNAME-client=true can.
  allowExternal: true
  extraIngress: []

metrics:
  enabled: false
  # Metrics and health on a port of their own, without TLS.
  useSeparateEndpoint: false
  podAnnotations:
    prometheus.io/scrape: "true"
    prometheus.io/port: "{{ .Values.metrics.useSeparateEndpoint | ternary .Values.containerPorts.metrics .Values.containerPorts.client }}"
  podMonitor:
    enabled: false
    namespace: ""
    interval: 30s
    scrapeTimeout: 30s
    additionalLabels: {}
    scheme: http
    tlsConfig: {}
    relabelings: []
  prometheusRule:
    enabled: false
    namespace: ""
    additionalLabels: {}
    # Those of deploy/prometheus/rules.yaml.
    rules: []

# The first start takes a snapshot from a volume.
startFromSnapshot:
  enabled: false
  existingClaim: ""
  snapshotFilename: ""

# Snapshots on a volume, now and then. For every second of the past, see `kelson backup --help`.
# If the members have an encryption key file, the Job encrypts with it.
disasterRecovery:
  enabled: false
  cronjob:
    schedule: "*/30 * * * *"
    historyLimit: 1
    snapshotHistoryLimit: 1
    # A Job that takes longer fails, so that the next one can start.
    activeDeadlineSeconds: 3600
    nodeSelector: {}
    tolerations: []
    resources: {}
  pvc:
    existingClaim: ""
    size: 2Gi
    storageClassName: ""

serviceAccount:
  create: true
  name: ""
  automountServiceAccountToken: false
  annotations: {}
  labels: {}

pdb:
  create: true
  # By default a quorum stays available. With fewer than three replicas, one Pod can be evicted.
  minAvailable: ""
  # Overrides minAvailable.
  maxUnavailable: ""
