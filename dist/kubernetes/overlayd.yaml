# The overlay as the network of a Kubernetes cluster, for `kubectl apply -f`. It is generated from the chart beside it, which has
# more settings. Those of this file go into the ConfigMap overlay-settings; docs/reference/kubernetes.md lists them.
---
apiVersion: v1
kind: Namespace
metadata:
  name: overlay-system
  labels:
    # The pods use the node's network and directories.
    pod-security.kubernetes.io/enforce: privileged
    pod-security.kubernetes.io/audit: privileged
    pod-security.kubernetes.io/warn: privileged
---
# The account of the agent on each node. It can change nothing but events.
apiVersion: v1
kind: ServiceAccount
metadata: { name: overlayd, namespace: overlay-system }
automountServiceAccountToken: false
---
# The issuer's account. No other account of the overlay can read the Secret.
apiVersion: v1
kind: ServiceAccount
metadata: { name: overlay-issuer, namespace: overlay-system }
automountServiceAccountToken: false
---
# The issuer's state, with the key of the cluster's authority. The issuer fills it in. It has no `data` here, so applying this
# file again keeps what is in it.
apiVersion: v1
kind: Secret
metadata: { name: overlay-authority, namespace: overlay-system }
type: Opaque
---
# Where nodes find the issuer. It is filled in and kept in the same way.
apiVersion: v1
kind: ConfigMap
metadata: { name: overlay-issuer, namespace: overlay-system }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: overlayd, namespace: overlay-system }
data:
  # Applying this file resets it. The same key in the ConfigMap overlay-settings overrides it, and is kept.
  overlayd.toml: |
    [services]
    # Kubernetes gives Services their addresses.
    cidr = []
    # These would take the ports 8500 and 8600 on every node.
    http = "off"
    consul_dns = "off"
    
    [metrics]
    # "0.0.0.0:9821" serves them to Prometheus, and to anybody else who can reach the node.
    listen = "off"
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: addresspools.overlay.internal }
spec:
  group: overlay.internal
  scope: Cluster
  names: { kind: AddressPool, plural: addresspools, singular: addresspool }
  versions:
    - name: v1
      served: true
      storage: true
      additionalPrinterColumns:
        - { name: Addresses, type: string, jsonPath: .spec.addresses }
        - { name: Auto-Assign, type: boolean, jsonPath: .spec.autoAssign }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
      schema:
        openAPIV3Schema:
          description: Addresses for Services of the type LoadBalancer. One node announces each address that is in use.
          type: object
          required: [spec]
          properties:
            metadata: { type: object, properties: { name: { type: string, maxLength: 63 } } }
            spec:
              description: The addresses, and who gets them.
              type: object
              required: [addresses]
              properties:
                addresses:
                  description: >-
                    Unused addresses of a subnet that the nodes are on. Each item is a range like 192.0.2.80-192.0.2.99, a CIDR or
                    one address.
                  type: array
                  minItems: 1
                  maxItems: 16
                  items: { type: string, maxLength: 96, pattern: '^[0-9a-fA-F.:]+(/[0-9]{1,3}| ?- ?[0-9a-fA-F.:]+)?$' }
                autoAssign:
                  description: >-
                    Whether any Service may get these addresses. If false, a Service must ask for them with the annotation
                    overlay/pool or overlay/addresses.
                  type: boolean
                  default: true
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: egressaddresses.overlay.internal }
spec:
  group: overlay.internal
  scope: Cluster
  names: { kind: EgressAddress, plural: egressaddresses, singular: egressaddress }
  versions:
    - name: v1
      served: true
      storage: true
      additionalPrinterColumns:
        - { name: Addresses, type: string, jsonPath: .spec.addresses }
        - { name: Gateways, type: string, jsonPath: .spec.gateways }
        - { name: Destinations, type: string, jsonPath: .spec.destinations, priority: 1 }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
      schema:
        openAPIV3Schema:
          description: A fixed source address with which the selected pods leave the cluster.
          type: object
          required: [spec]
          properties:
            metadata: { type: object, properties: { name: { type: string, maxLength: 63 } } }
            spec:
              description: The pods, and how they leave.
              type: object
              required: [addresses, gateways, namespaceSelector]
              properties:
                addresses:
                  description: One unused address of a subnet that the gateways are on, or one of each family.
                  type: array
                  minItems: 1
                  maxItems: 2
                  items: { type: string, maxLength: 45, anyOf: [{ format: ipv4 }, { format: ipv6 }] }
                  x-kubernetes-validations:
                    - rule: size(self) != 2 || self[0].contains(':') != self[1].contains(':')
                      message: two addresses must be one IPv4 and one IPv6 address
                gateways:
                  description: The names of the Nodes that may send the pods' traffic. One does, and another takes over if it fails.
                  type: array
                  minItems: 1
                  maxItems: 8
                  x-kubernetes-list-type: set
                  items: { type: string, minLength: 1, maxLength: 253 }
                namespaceSelector:
                  description: The namespaces of the pods. The empty selector {} selects all.
                  type: object
                  x-kubernetes-map-type: atomic
                  properties: &selector
                    matchLabels:
                      description: Labels that must all be there with these values.
                      type: object
                      maxProperties: 16
                      additionalProperties: { type: string, maxLength: 63 }
                    matchExpressions:
                      description: Requirements that must all be met.
                      type: array
                      maxItems: 16
                      items:
                        type: object
                        required: [key, operator]
                        properties:
                          key: { type: string, minLength: 1, maxLength: 317 }
                          operator: { type: string, enum: [In, NotIn, Exists, DoesNotExist] }
                          values: { type: array, maxItems: 64, items: { type: string, maxLength: 63 } }
                        x-kubernetes-validations:
                          - rule: (self.operator in ['In', 'NotIn']) == (has(self.values) && size(self.values) > 0)
                            message: the operators In and NotIn need values, and the others take none
                podSelector:
                  description: The pods in those namespaces; all if it is left out. Pods with hostNetwork are never selected.
                  type: object
                  x-kubernetes-map-type: atomic
                  properties: *selector
                destinations:
                  description: The CIDRs that the address is used for; everything outside the cluster if it is left out.
                  type: array
                  maxItems: 16
                  items: { type: string, maxLength: 49, format: cidr }
                except:
                  description: The CIDRs among the destinations that the address is not used for.
                  type: array
                  maxItems: 16
                  items: { type: string, maxLength: 49, format: cidr }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: overlayd }
rules:
  - { apiGroups: [""], resources: [services, namespaces, pods], verbs: [list, watch] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [servicecidrs, networkpolicies], verbs: [list, watch] }
  - { apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch] }
  - { apiGroups: [overlay.internal], resources: [addresspools, egressaddresses], verbs: [list, watch] }
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [clusternetworkpolicies.policy.networking.k8s.io]
    verbs: [list, watch]
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: overlay-issuer }
rules:
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  # It sets and clears the condition NetworkUnavailable.
  - { apiGroups: [""], resources: [nodes/status], verbs: [patch] }
  - { apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list, watch] }
  # It gives Services of the type LoadBalancer their addresses.
  - { apiGroups: [overlay.internal], resources: [addresspools, egressaddresses], verbs: [list, watch] }
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  - { apiGroups: [""], resources: [services/status], verbs: [patch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: overlayd }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: overlayd }
subjects: [{ kind: ServiceAccount, name: overlayd, namespace: overlay-system }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: overlay-issuer }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: overlay-issuer }
subjects: [{ kind: ServiceAccount, name: overlay-issuer, namespace: overlay-system }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: overlayd, namespace: overlay-system }
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [overlay-issuer], verbs: [get] }
  # Also those with the routes of the mesh, whose names are not known beforehand.
  - { apiGroups: [""], resources: [configmaps], verbs: [list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: overlay-issuer, namespace: overlay-system }
rules:
  - { apiGroups: [""], resources: [pods], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [overlay-authority], verbs: [get, patch] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [overlay-issuer], verbs: [get, patch] }
---
# The pod range, and the address of the cluster's DNS.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: overlay-issuer, namespace: kube-system }
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [kubeadm-config], verbs: [get] }
  - { apiGroups: [""], resources: [services], resourceNames: [kube-dns], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: overlayd, namespace: overlay-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: overlayd }
subjects: [{ kind: ServiceAccount, name: overlayd, namespace: overlay-system }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: overlay-issuer, namespace: overlay-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: overlay-issuer }
subjects: [{ kind: ServiceAccount, name: overlay-issuer, namespace: overlay-system }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: overlay-issuer, namespace: kube-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: overlay-issuer }
subjects: [{ kind: ServiceAccount, name: overlay-issuer, namespace: overlay-system }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: overlayd, namespace: overlay-system, labels: { app: overlayd } }
spec:
  selector: { matchLabels: { app: overlayd } }
  # The old pod carries the packets until the new one has taken over. A new pod that does not work stops the rollout.
  updateStrategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 0, maxSurge: 1 } }
  # Beside an old pod that cannot hand over, the new one is ready at once. It must still run after this time.
  minReadySeconds: 5
  template:
    metadata:
      labels: { app: overlayd }
      annotations:
        kubectl.kubernetes.io/default-container: overlayd
    spec:
      serviceAccountName: overlayd
      # Only the agent gets credentials, from the volume `credentials`.
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              # Such a node waits for its turn in a move from flannel.
              - matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-flannel, operator: NotIn, values: [pending] }]
      tolerations: [{ operator: Exists }]
      terminationGracePeriodSeconds: 20
      securityContext:
        # The node's directories and the control socket belong to root.
        runAsUser: 0
        seccompProfile: { type: RuntimeDefault }
        # With SELinux, ordinary containers may not use the node's directories.
        seLinuxOptions: { type: spc_t }
      initContainers:
        - name: install
          image: localhost/overlayd:0.7.0
          imagePullPolicy: IfNotPresent
          command: [overlay-kubernetes, install]
          terminationMessagePolicy: FallbackToLogsOnError
          resources: { requests: { cpu: 100m, memory: 16Mi } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # Some installers give /opt/cni/bin to another user than root.
            capabilities: { drop: [ALL], add: [DAC_OVERRIDE] }
          volumeMounts:
            - { name: cni-plugins, mountPath: /host/opt/cni/bin }
            - { name: containerd-config, mountPath: /host/etc/containerd, readOnly: true }
            - { name: usr-lib, mountPath: /host/usr/lib }
            - { name: kubelet-config, mountPath: /host/etc/kubernetes, readOnly: true }
            - { name: api-server, mountPath: /run/overlay-api }
      containers:
        # Carries the packets. It has capabilities and no credentials.
        - name: overlayd
          image: localhost/overlayd:0.7.0
          imagePullPolicy: IfNotPresent
          command: [overlayd, --take-over, --linger]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            # /proc/sys is read-only in a container that is not privileged.
            - { name: OVERLAY_SYSCTL_DIR, value: /host/proc/sys }
            # By this the agent tells its own overlayd from that of another pod on the node.
            - { name: OVERLAY_POD, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: metadata.uid } } }
            - { name: NODE_NAME, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: spec.nodeName } } }
            # Each file overrides those before it, key by key.
            - name: OVERLAY_CONFIG_FILES
              value: /etc/overlay/defaults.toml:/etc/overlay/overlayd.toml:/etc/overlay/settings.toml:/etc/overlay/values.toml:/etc/overlay/node-$(NODE_NAME).toml
          resources: {"requests":{"cpu":"100m","memory":"32Mi"}}
          securityContext:
            # crun, and runc 1.2.0 to 1.2.3, deny /dev/net/tun to such a container. They need the chart's value `privileged`.
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # Links, routes and nft; raw sockets for GRE and IPIP; the program that holds back pods which flood the overlay.
            capabilities: { drop: [ALL], add: [NET_ADMIN, NET_RAW, BPF] }
          # overlayd answers this by itself, also before it has joined and while the API server is away.
          livenessProbe:
            exec: { command: [overlayctl, config, show] }
            initialDelaySeconds: 30
            periodSeconds: 30
            timeoutSeconds: 15
            failureThreshold: 3
          volumeMounts:
            - { name: configuration, mountPath: /etc/overlay, readOnly: true }
            - { name: scratch, mountPath: /run }
            - { name: socket, mountPath: /run/overlay }
            - { name: state, mountPath: /var/lib/overlay }
            - { name: sysctl, mountPath: /host/proc/sys/net }
            - { name: tun, mountPath: /dev/net/tun }
            - { name: machine-id, mountPath: /etc/machine-id, readOnly: true }
        # Reads the API for overlayd. It has credentials and no capabilities.
        - name: agent
          image: localhost/overlayd:0.7.0
          imagePullPolicy: IfNotPresent
          command: [overlay-kubernetes, agent]
          terminationMessagePolicy: FallbackToLogsOnError
          envFrom: [{ configMapRef: { name: overlay-settings, optional: true } }]
          env:
            - { name: NODE_NAME, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: spec.nodeName } } }
            - { name: NODE_IP, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: status.hostIP } } }
            - { name: POD_NAME, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: metadata.name } } }
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: metadata.namespace } } }
            - { name: OVERLAY_POD, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: metadata.uid } } }
          resources: {"requests":{"cpu":"20m","memory":"32Mi"}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          # Each probe starts a process, so it is frequent only until the node's network works. The threshold is never reached,
          # because a restart would not help an agent that waits for the API server or the issuer.
          startupProbe:
            exec: { command: [overlay-kubernetes, ready] }
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 1000000
          readinessProbe:
            exec: { command: [overlay-kubernetes, ready] }
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 2
          volumeMounts:
            - { name: socket, mountPath: /run/overlay }
            - { name: api-server, mountPath: /run/overlay-api, readOnly: true }
            - { name: cni-networks, mountPath: /host/etc/cni/net.d }
            - { name: credentials, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
            - { name: issuer-token, mountPath: /var/run/secrets/overlay, readOnly: true }
      volumes:
        - name: configuration
          projected:
            sources:
              - configMap: { name: overlayd, optional: false }
              - configMap: { name: overlay-settings, optional: true, items: [{ key: overlayd.toml, path: settings.toml }] }
        - { name: scratch, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: api-server, emptyDir: { medium: Memory, sizeLimit: 1Mi } }
        - { name: socket, hostPath: { path: /run/overlay, type: DirectoryOrCreate } }
        - { name: state, hostPath: { path: /var/lib/overlay, type: DirectoryOrCreate } }
        - { name: sysctl, hostPath: { path: /proc/sys/net, type: Directory } }
        - { name: tun, hostPath: { path: /dev/net/tun, type: CharDevice } }
        # `overlayctl doctor` recognises the clone of a node by it.
        - { name: machine-id, hostPath: { path: /etc/machine-id, type: FileOrCreate } }
        - { name: cni-plugins, hostPath: { path: /opt/cni/bin, type: DirectoryOrCreate } }
        - { name: containerd-config, hostPath: { path: /etc/containerd, type: DirectoryOrCreate } }
        # For /usr/lib/cni. Mounting that itself would fail on nodes that lack it and have a read-only /usr.
        - { name: usr-lib, hostPath: { path: /usr/lib, type: DirectoryOrCreate } }
        - { name: cni-networks, hostPath: { path: /etc/cni/net.d, type: DirectoryOrCreate } }
        - { name: kubelet-config, hostPath: { path: /etc/kubernetes, type: DirectoryOrCreate } }
        - name: credentials
          projected:
            sources:
              - serviceAccountToken: { path: token, expirationSeconds: 3607 }
              - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
              - downwardAPI: { items: [{ path: namespace, fieldRef: { apiVersion: v1, fieldPath: metadata.namespace } }] }
        # Proves to the issuer which node this pod is on. The API server accepts it for nothing else.
        - name: issuer-token
          projected:
            sources:
              - serviceAccountToken: { path: token, audience: overlay-issuer, expirationSeconds: 600 }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: overlay-issuer, namespace: overlay-system, labels: { app: overlay-issuer } }
spec:
  replicas: 1
  selector: { matchLabels: { app: overlay-issuer } }
  # Unlike Recreate, this does not wait for an old pod whose node is lost.
  strategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 1, maxSurge: 0 } }
  template:
    metadata:
      labels: { app: overlay-issuer }
      annotations: { kubectl.kubernetes.io/default-container: issuer }
    spec:
      serviceAccountName: overlay-issuer
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-cluster-critical
      nodeSelector: { kubernetes.io/os: linux }
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - { key: node-role.kubernetes.io/control-plane, operator: Exists }
                  - { key: node-restriction.kubernetes.io/overlay-flannel, operator: NotIn, values: [pending] }
      tolerations:
        - { key: node-role.kubernetes.io/control-plane, operator: Exists }
        - { key: node-role.kubernetes.io/master, operator: Exists }
        - { key: node-role.kubernetes.io/etcd, operator: Exists }
        - { key: CriticalAddonsOnly, operator: Exists }
        # `kubeadm upgrade` drains and cordons the only control plane node.
        - { key: node.kubernetes.io/unschedulable, operator: Exists }
        # No node is Ready before the issuer has run.
        - { key: node.kubernetes.io/not-ready, operator: Exists }
        - { key: node.kubernetes.io/network-unavailable, operator: Exists }
        - { key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists }
        # The first node of a move from flannel.
        - { key: overlay/moving, operator: Exists }
        # Move soon after the node is declared lost, instead of five minutes later.
        - { key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 5 }
      terminationGracePeriodSeconds: 10
      securityContext:
        runAsUser: 0
        seccompProfile: { type: RuntimeDefault }
        seLinuxOptions: { type: spc_t }
      initContainers:
        - name: find-api-server
          image: localhost/overlayd:0.7.0
          imagePullPolicy: IfNotPresent
          command: [overlay-kubernetes, find-api-server]
          terminationMessagePolicy: FallbackToLogsOnError
          resources: { requests: { cpu: 20m, memory: 16Mi } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: kubelet-config, mountPath: /host/etc/kubernetes, readOnly: true }
            - { name: api-address, mountPath: /run/overlay-api }
      containers:
        - name: issuer
          image: localhost/overlayd:0.7.0
          imagePullPolicy: IfNotPresent
          command: [overlay-kubernetes, issuer]
          terminationMessagePolicy: FallbackToLogsOnError
          ports: [{ name: admission, containerPort: 51821, hostPort: 51821, protocol: TCP }]
          envFrom: [{ configMapRef: { name: overlay-settings, optional: true } }]
          env:
            - { name: NODE_NAME, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: spec.nodeName } } }
            - { name: NODE_IP, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: status.hostIP } } }
            - { name: POD_NAME, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: metadata.name } } }
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: metadata.namespace } } }
          resources: {"requests":{"cpu":"20m","memory":"32Mi"}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: socket, mountPath: /run/overlay }
            - { name: api-address, mountPath: /run/overlay-api, readOnly: true }
            - { name: credentials, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      volumes:
        # An emptyDir would stop `kubectl drain`.
        - { name: api-address, hostPath: { path: /run/overlay/issuer, type: DirectoryOrCreate } }
        - { name: socket, hostPath: { path: /run/overlay, type: DirectoryOrCreate } }
        - { name: kubelet-config, hostPath: { path: /etc/kubernetes, type: DirectoryOrCreate } }
        - name: credentials
          projected:
            sources:
              - serviceAccountToken: { path: token, expirationSeconds: 3607 }
              - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
              - downwardAPI: { items: [{ path: namespace, fieldRef: { apiVersion: v1, fieldPath: metadata.namespace } }] }
