image:
  # The image that scripts/image.sh builds. Set this to its name in your registry.
  repository: robustmq
  # Empty = the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Runs a cluster instead of a single node. Choose this at installation: an upgrade does not move the data.
cluster:
  enabled: false
  # The nodes that store the data and vote. Before you lower this, remove the last ones with `robust-ctl cluster remove`.
  replicas: 3
  # The number of data shards, which store the messages. 0 keeps the server's default of one. Several are a preview, and
  # the cluster cannot return to one. Each needs about 700 MiB of disk and 32 to 96 MiB of memory on three nodes.
  dataShards: 0
  # Spreads the pods evenly over the zones, and passes their label topology.kubernetes.io/zone to the servers. Kubernetes
  # copies that label from the node to the pod since version 1.35.
  zones: false
  # The longest time for which a storage pod delays its stop while a quorum depends on it.
  stopWaitSeconds: 600
  port: 7400
  # Required: a Secret with at least 32 random characters under the key `secret`. Its key `password` has the password of
  # the user admin, unless admin.existingSecret is set.
  existingSecret: ""
  # The nodes that serve clients. They have no volume.
  brokers:
    replicas: 2
    # The longest time over which a broker disconnects its clients before it stops.
    disconnectSeconds: 120
    # Gives each broker a Service of type LoadBalancer with these annotations, and the address RELEASE-broker-N.DOMAIN.
    external:
      domain: ""
      annotations: {}
    # Empty = the same as `resources`.
    resources: {}
    autoscaling:
      enabled: false
      minReplicas: 2
      maxReplicas: 10
      targetCPUUtilizationPercentage: 70

# Ports of the service. 0 = the protocol is off.
ports:
  mqtt: 1883
  kafka: 9092
  # A second Kafka port, which advertises a name inside Kubernetes while the first one advertises an external name.
  kafka-internal: 0
  nats: 4222
  amqp: 5672
  # RocketMQ's gRPC protocol, and its remoting protocol with the name server. Both ports also accept TLS.
  rocketmq: 8081
  remoting: 9876
  http: 8088

service:
  type: ClusterIP
  annotations: {}

# The host:port advertised to Kafka clients. Empty = the address that the client connected to, which is
# correct inside the Kubernetes cluster. In a cluster, all brokers advertise it, and any of them can answer there.
advertise: ""
# The same for the classic RocketMQ clients, which get it from the name server.
advertiseRemoting: ""

# A Secret with the password of the user admin under the key `password`. Empty = generate one for a single node.
# Tools that render the chart on every sync, such as Argo CD, need an existing Secret.
admin:
  existingSecret: ""

# Allows anonymous clients. The chart then creates no user, because the server checks every supplied password
# once a user exists, including the default credentials that some clients send.
allowRemoteWithoutAuthentication: false

# A Secret of type kubernetes.io/tls. It enables TLS for all protocols on these ports. A renewed certificate is
# loaded without a restart.
tls:
  secretName: ""
  ports:
    mqtt: 8883
    kafka: 9093
    nats: 4223
    amqp: 5671
    http: 8443

# Additional server configuration, in TOML.
config: |
  [node]
  log_level = "info"

storage:
  size: 10Gi
  # Empty = the cluster's default class.
  className: ""

# Runs `robust-server restore` on new volumes, instead of the servers. Turn it off when its Jobs are complete.
restore:
  enabled: false
  # The id of a backup, or --from-tier. Empty = the newest backup.
  arguments: []
  # The number of storage nodes among which the shards are divided. More than one needs the id.
  parts: 1

resources:
  requests:
    cpu: 100m
    memory: 128Mi
  limits:
    memory: 1Gi

# For other files and secrets that the configuration names.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The identity of the pods, to which a cloud provider can grant access to a bucket.
serviceAccount:
  # Empty = create an account with the name of the release and these annotations.
  existingName: ""
  annotations: {}

podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}

# Prevents a node drain from evicting the only pod. An administrator must then delete the pod first. A cluster always
# has budgets, which allow one storage node and one broker to be evicted at a time.
podDisruptionBudget:
  enabled: false

# Opens the ports to pods of these namespaces only; needs a network plugin that enforces policies.
networkPolicy:
  enabled: false
  namespaceSelector: {}

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  # A secret of the type kubernetes.io/basic-auth with a user that has the grant
  # `allow describe admin metrics`. Needed unless allowRemoteWithoutAuthentication is true.
  loginSecret: ""
