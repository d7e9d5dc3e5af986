# A cluster made by kubeadm 1.33 or later needs none of these. `overlayctl kubernetes check` names those that yours needs.

image:
  repository: localhost/overlayd
  # By default, the chart's version.
  tag: ""
  # Such as sha256:…. It replaces the tag.
  digest: ""
  pullPolicy: IfNotPresent
# Secrets in the namespace overlay-system, as in [{ name: registry }].
imagePullSecrets: []

# The kind of the nodes: kubeadm, debian (with Debian's own containerd), k3s, rke2, talos, kind or crio. It fills in the next three values.
preset: kubeadm
cni:
  # Where the container engine looks for plugins, and for networks.
  binDir: ""
  confDir: ""
kubelet:
  # The file from which the pods learn the API server's address.
  kubeconfig: ""
# crun, and runc 1.2.0 to 1.2.3, deny /dev/net/tun to a container that is not privileged.
privileged: null

# The API server's real URL, not its ClusterIP. With it, the kubelet's file is not mounted.
apiServer: ""
clusterDomain: ""
# Lists of CIDRs. Empty ones are discovered or have a default. `pods` and `outsidePool` are fixed at the first start.
ranges:
  pods: []
  services: []
  nodePorts: []
  outsidePool: []

# aes-256-gcm is faster than WireGuard's own chacha20-poly1305, and less proven.
cipher: ""

# overlayd's configuration, by section and key, as in { plumbing: { trusted_sources: [192.0.2.0/24] } }.
config: {}
# The same for single nodes, by the Node's name, as in { worker-1: { log: { level: debug } } }.
nodes: {}

# overlayd has no limit, because all traffic of a node's pods would wait while it is throttled.
resources:
  overlayd: { requests: { cpu: 100m, memory: 32Mi } }
  agent: { requests: { cpu: 20m, memory: 32Mi } }
  issuer: { requests: { cpu: 20m, memory: 32Mi } }
  # The controller of the Gateways, and each of their proxies.
  gateway: { requests: { cpu: 20m, memory: 64Mi } }
  proxy: { requests: { cpu: 20m, memory: 32Mi } }
  # The mesh's proxy on each node.
  mesh: { requests: { cpu: 20m, memory: 32Mi } }
issuer:
  # Besides those for the usual taints of a control plane.
  tolerations: []

network:
  # false installs only the gateway, on any network plugin. true is needed only to add the network to such a release.
  enabled: null

gateway:
  # Serves the Gateway API and Ingresses, both of the class `overlay`. Its controller may read all Secrets.
  enabled: false
  # Leaves the user ids of the controller and the proxies to the cluster, as OpenShift demands.
  assignedUserIds: false
  controller: { replicas: 2, nodeSelector: {}, tolerations: [] }
  # The proxies of each Gateway, and of each class of Ingresses: how many, and where.
  replicas: 2
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # How long a deleted one serves on, so that load balancers can give it up; 10 by default.
  shutdownDelaySeconds: null
  # Their Services: type (LoadBalancer by default), externalTrafficPolicy (Local), loadBalancerClass, loadBalancerSourceRanges,
  # annotations and labels.
  service: {}
  # Their settings, as in { access_log: true, trusted: [192.0.2.0/24] }.
  proxy: {}
  # The classes of Ingresses, each with its own proxies and address. The class `overlay` always exists.
  classes: {}
  #  internal:
  #    default: true
  #    defaultCertificate: infra/wildcard
  #    annotations: { proxy-body-size: 100m, hsts: "true" }
  #    # A class can override the proxies' values above, and have resources, service.loadBalancerIP and service.externalIPs.
  #    service: { type: NodePort, nodePorts: { http: 30080, https: 30443 } }
  #    hostPorts: { http: 80, https: 443 }
  # For the Service of the class `overlay`, as in { overlay/addresses: 192.0.2.80 }.
  ingressServiceAnnotations: {}
  # The domains besides the overlay's into which a backend of the type ExternalName may lead; "*" allows all.
  externalNames: []

mesh:
  # Runs a proxy on each node, for routes whose parent is a Service and for NetworkPolicies about requests.
  enabled: false
  # Its settings, as in { access_log: true, max_client_connections: 4096 }.
  proxy: {}

metrics:
  # Serves them to anybody who can reach the node. A PodMonitor implies it.
  enabled: false
  address: 0.0.0.0
  port: 9821
  # These two need the Prometheus Operator.
  podMonitor: { enabled: false, interval: 30s, labels: {} }
  alerts: { enabled: false, labels: {} }
