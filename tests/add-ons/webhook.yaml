# Kubernetes' own Pod Security webhook, on every node but n1. PROGRAMS is the directory with the add-ons' programs, and AUTHORITY its certificate.
apiVersion: v1
kind: ServiceAccount
metadata: { name: webhook, namespace: kube-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: webhook }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view }
subjects: [{ kind: ServiceAccount, name: webhook, namespace: kube-system }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: webhook, namespace: kube-system }
spec:
  selector: { matchLabels: { app: webhook } }
  template:
    metadata: { labels: { app: webhook } }
    spec:
      serviceAccountName: webhook
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: NotIn, values: [n1] }] }]
      containers:
        - name: webhook
          image: docker.io/library/busybox:stable
          command: [/programs/webhook, --secure-port=8443, --tls-cert-file=/tls/tls.crt, --tls-private-key-file=/tls/tls.key]
          readinessProbe: { httpGet: { path: /readyz, port: 8443, scheme: HTTPS }, periodSeconds: 2, timeoutSeconds: 5 }
          volumeMounts: [{ name: programs, mountPath: /programs }, { name: tls, mountPath: /tls }]
      volumes: [{ name: programs, hostPath: { path: PROGRAMS } }, { name: tls, secret: { secretName: webhook } }]
---
apiVersion: v1
kind: Service
metadata: { name: webhook, namespace: kube-system }
spec: { selector: { app: webhook }, ports: [{ port: 443, targetPort: 8443 }] }
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: { name: pod-security }
webhooks:
  - name: pod-security.example.com
    failurePolicy: Fail
    namespaceSelector: { matchExpressions: [{ key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system] }] }
    rules: [{ apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods] }]
    clientConfig: { service: { name: webhook, namespace: kube-system }, caBundle: AUTHORITY }
    admissionReviewVersions: [v1]
    sideEffects: None
