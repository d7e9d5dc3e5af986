{{- if .Values.mesh.enabled }}
# The mesh is on while this exists. The controller adds one for each Service with routes, and the agents watch them all.
apiVersion: v1
kind: ConfigMap
metadata: { name: overlay-mesh, namespace: overlay-system, labels: { overlay.internal/mesh: settings } }
data:
  settings: {{ .Values.mesh.proxy | default dict | toJson | quote }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: overlay-mesh, namespace: overlay-system, labels: { app: overlay-mesh } }
spec:
  selector: { matchLabels: { app: overlay-mesh } }
  # The new pod gets the node's new connections, while the old one finishes its own.
  updateStrategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 0, maxSurge: 10% } }
  template:
    metadata:
      labels: { app: overlay-mesh }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-flannel, operator: NotIn, values: [pending] }]
      tolerations: [{ operator: Exists }]
      # The proxy waits up to five minutes for its connections.
      terminationGracePeriodSeconds: 310
      securityContext:
        # The image names this user overlay-mesh, whom overlayd tells only about the mesh. The group lets it open the socket.
        runAsNonRoot: true
        runAsUser: 65480
        runAsGroup: 0
        seccompProfile: { type: RuntimeDefault }
        # With SELinux, ordinary containers may not use the node's directories.
        seLinuxOptions: { type: spc_t }
      containers:
        - name: proxy
          image: {{ include "overlay.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [overlay-proxy, --mesh, --in-pod]
          terminationMessagePolicy: FallbackToLogsOnError
          # It opens this port once overlayd has given it its tables.
          startupProbe: { tcpSocket: { port: 9822 }, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 86400 }
          readinessProbe: { tcpSocket: { port: 9822 }, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 5 }
          # The port has a short queue, so it stops answering when the proxy hangs.
          livenessProbe: { tcpSocket: { port: 9822 }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 3 }
          resources: {{ toJson .Values.resources.mesh }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts: [{ name: socket, mountPath: /run/overlay, readOnly: true }]
      volumes: [{ name: socket, hostPath: { path: /run/overlay, type: DirectoryOrCreate } }]
{{- end }}
