# metrics-server and Multus. PROGRAMS is the directory with their programs.
apiVersion: v1
kind: ServiceAccount
metadata: { name: add-ons, namespace: kube-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: add-ons }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin }
subjects: [{ kind: ServiceAccount, name: add-ons, namespace: kube-system }]
---
apiVersion: v1
kind: Pod
metadata: { name: metrics-server, namespace: kube-system, labels: { app: metrics-server } }
spec:
  serviceAccountName: add-ons
  nodeName: n3
  containers:
    - name: metrics-server
      image: docker.io/library/busybox:stable
      command: [/programs/metrics-server, --cert-dir=/tmp, --secure-port=4443, --metric-resolution=15s, --kubelet-insecure-tls,
        --kubelet-preferred-address-types=InternalIP]
      readinessProbe: { httpGet: { path: /readyz, port: 4443, scheme: HTTPS }, periodSeconds: 2, timeoutSeconds: 5 }
      volumeMounts: [{ name: programs, mountPath: /programs }]
  volumes: [{ name: programs, hostPath: { path: PROGRAMS } }]
---
apiVersion: v1
kind: Service
metadata: { name: metrics-server, namespace: kube-system }
spec: { selector: { app: metrics-server }, ports: [{ port: 443, targetPort: 4443 }] }
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: { name: v1beta1.metrics.k8s.io }
spec:
  { group: metrics.k8s.io, version: v1beta1, groupPriorityMinimum: 100, versionPriority: 100, insecureSkipTLSVerify: true,
    service: { name: metrics-server, namespace: kube-system } }
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: network-attachment-definitions.k8s.cni.cncf.io }
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names: { kind: NetworkAttachmentDefinition, plural: network-attachment-definitions }
  versions:
    - { name: v1, served: true, storage: true, schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } } }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: multus, namespace: kube-system }
spec:
  selector: { matchLabels: { app: multus } }
  template:
    metadata: { labels: { app: multus } }
    spec:
      serviceAccountName: add-ons
      hostNetwork: true
      containers:
        - name: multus
          image: docker.io/library/busybox:stable
          command: [/programs/thin_entrypoint, --multus-bin-file=/programs/multus]
          # It writes any address in brackets, which Go now refuses for IPv4.
          env: [{ name: KUBERNETES_SERVICE_HOST, value: "::ffff:10.96.0.1" }]
          readinessProbe: { exec: { command: [test, -s, /host/etc/cni/net.d/00-multus.conflist] }, periodSeconds: 2, timeoutSeconds: 5 }
          volumeMounts:
            - { name: programs, mountPath: /programs }
            - { name: networks, mountPath: /host/etc/cni/net.d }
            - { name: plugins, mountPath: /host/opt/cni/bin }
      volumes:
        - { name: programs, hostPath: { path: PROGRAMS } }
        - { name: networks, hostPath: { path: /etc/cni/net.d } }
        - { name: plugins, hostPath: { path: /opt/cni/bin } }
