# The default target of deploy/Dockerfile. No registry has it: build and push it yourself.
image:
  repository: quorate
  tag: local
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The name of the StatefulSet and of the clients' Service. By default it is derived from the release's name.
fullnameOverride: ""
clusterDomain: cluster.local

# New pods join by themselves. An upgrade that lowers it removes the members first; then delete their volume claims.
replicaCount: 3

# The cluster's secret admits a node, encrypts the peer port, and lets the chart's hooks and `kubectl exec` act as the operator.
clusterSecret:
  # A Secret whose key `secret` has a file of `quorate secret new`. Without it, the chart generates NAME-cluster-secret once, and
  # keeps it after an uninstall. Set it with tools that only render the chart, such as Argo CD: they would generate one each time.
  existingSecret: ""

# Clients need a login. true admits them without one, from every pod that can reach a node, until `quorate auth enable`.
# While a release admits such clients, an upgrade needs true, or false to lock them out.
open: null

admin:
  # A Secret with username and password. That administrator exists, and authentication is enabled, before the first client is
  # served. The password of an existing user is never changed.
  existingSecret: ""

# Flags of `quorate serve`, without the dashes. The chart sets the addresses, ports, data directory, secret, `open` and TLS files.
settings:
  # The default is half the cores of the machine, whatever the pod requests.
  threads: 2
  log-format: json

# Further variables of the nodes, as in a container's env.
extraEnv: []

# Listens on IPv6 as well as IPv4, for an IPv6 or dual-stack Kubernetes cluster.
ipv6: false

# The clients' Service. gRPC works only where the pods' names resolve, because followers redirect to the leader's pod.
service:
  type: ClusterIP
  annotations: {}
  # Further names are line, redis, zmq-in and zmq-out. null removes a port.
  ports:
    client: 7400
    amqp: 5672
    web: 15672

tls:
  # A Secret with tls.crt, tls.key and ca.crt turns TLS on. All nodes use this certificate as servers and as clients.
  # It must name the Service and each pod: NAME-0.NAME-nodes.NAMESPACE.svc, and so on. *.NAME-nodes.NAMESPACE.svc
  # covers later pods too. Renewals are loaded without a restart.
  existingSecret: ""
  # The client ports also accept plain text, and the peer port the cluster's secret. A running cluster needs one upgrade
  # with it to turn TLS on or off.
  allowPlaintext: false
  # A Secret with another tls.crt and tls.key for the client ports, such as those of a public CA.
  clientPortsSecret: ""

proxyProtocol:
  # Addresses or networks of load balancers that send a PROXY header. No other pod may connect from them.
  from: []

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
  # A Secret with the username and password of a user with the role monitor. Only an open cluster needs none.
  existingSecret: ""

# Lets only the nodes reach the peer port, and other pods only the ports of the Service and the health port.
networkPolicy:
  enabled: true

persistence:
  # A block device with ext4 or xfs, not a network file system. Empty is the default class.
  storageClass: ""
  size: 20Gi

resources:
  requests: { cpu: "2", memory: 4Gi }
  # Publishes are refused above 60% of the memory limit. No CPU limit: throttling delays heartbeats.
  limits: { memory: 4Gi }

# No two pods run on Kubernetes nodes with the same value of this label. Empty allows it, for a cluster of one machine.
antiAffinityKey: kubernetes.io/hostname
# Pods are spread over the values of this label of the Kubernetes nodes, as far as that is possible. A pod's own label of this
# name is its node's zone: Kubernetes 1.35 and later copy the default one to pods. Empty does neither.
zoneKey: topology.kubernetes.io/zone
# The nodes need their own token to fetch the keys of service accounts: see docs/identity-providers.md.
automountServiceAccountToken: false
nodeSelector: {}
tolerations: []
podAnnotations: {}
# The time for a node to stop. Keep it above the setting drain-timeout, which is 20 s by default.
terminationGracePeriodSeconds: 30
# With three or more pods, a deleted pod first waits up to this long until its node is safe to stop. The pod's grace period is
# the sum of both values. Keep it well below the terminationGracePeriod of a Karpenter NodePool: see docs/deployment.md.
safeToStopWaitSeconds: 1800
podSecurityContext:
  runAsNonRoot: true
  # The user of deploy/Dockerfile.
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
