{{- $hasGateway := include "overlay.hasGateway" . }}
{{- if or $hasGateway .Values.mesh.enabled }}
{{- $gateway := .Values.gateway }}
{{- $controller := $gateway.controller | default dict }}
{{- $replicas := $controller.replicas | default 2 | int }}
# The controller of the Gateway API and of Ingresses. No other account of the overlay can read the cluster's Secrets, and this one can
# only with the gateway.
apiVersion: v1
kind: ServiceAccount
metadata: { name: overlay-gateway, namespace: overlay-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: overlay-gateway }
rules:
  {{- $kinds := list "httproutes" "grpcroutes" }}
  {{- if $hasGateway }}
  {{- $kinds = concat $kinds (list "gatewayclasses" "gateways" "listenersets" "tlsroutes" "tcproutes" "udproutes" "backendtlspolicies") }}
  - { apiGroups: [""], resources: [namespaces, secrets, configmaps], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [patch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses], verbs: [create] }
  # It runs the proxies of each Gateway in the Gateway's namespace.
  - { apiGroups: [""], resources: [services, serviceaccounts], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [apps], resources: [deployments], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [get, list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [nodes], verbs: [watch] }
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  {{- else }}
  - { apiGroups: [""], resources: [services], verbs: [list, watch] }
  {{- end }}
  - { apiGroups: [overlay.internal], resources: [routepolicies], verbs: [list, watch] }
  - { apiGroups: [overlay.internal], resources: [routepolicies/status], verbs: [patch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [{{ join ", " $kinds }}, referencegrants], verbs: [list, watch] }
  - { apiGroups: [gateway.networking.k8s.io], resources: [{{ join "/status, " $kinds }}/status], verbs: [patch] }
  - { apiGroups: [apiextensions.k8s.io], resources: [customresourcedefinitions], verbs: [get] }
  # After an outage, one Node's version shows whether the API server has gone back to an older state.
  - { apiGroups: [""], resources: [nodes], verbs: [list] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: overlay-gateway }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: overlay-gateway }
subjects: [{ kind: ServiceAccount, name: overlay-gateway, namespace: overlay-system }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: overlay-gateway, namespace: overlay-system }
rules:
  - { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [overlay-gateway], verbs: [get, update] }
  # A controller of 0.6.0 writes nothing until it has listed these, and seen the label overlay/elected on each controller.
  - { apiGroups: [""], resources: [pods], verbs: [list, watch] }
  - { apiGroups: [""], resources: [secrets], resourceNames: [overlay-gateway], verbs: [get, update] }
  {{- if .Values.mesh.enabled }}
  # It writes the routes of each Service in the mesh, for the agents.
  - { apiGroups: [""], resources: [configmaps], verbs: [list, watch, create, patch, delete] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: overlay-gateway, namespace: overlay-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: overlay-gateway }
subjects: [{ kind: ServiceAccount, name: overlay-gateway, namespace: overlay-system }]
---
# The first controller fills it with the certificate by which proxies know them, and with one for hosts that have none.
apiVersion: v1
kind: Secret
metadata: { name: overlay-gateway, namespace: overlay-system }
---
apiVersion: v1
kind: Service
metadata: { name: overlay-gateway, namespace: overlay-system }
spec:
  selector: { app: overlay-gateway }
  ports: [{ name: proxies, port: 9823 }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: overlay-gateway, namespace: overlay-system, labels: { app: overlay-gateway } }
spec:
  replicas: {{ $replicas }}
  selector: { matchLabels: { app: overlay-gateway } }
  # Old pods stay until new ones have read and translated everything, and have survived that for a moment.
  strategy: { type: RollingUpdate, rollingUpdate: { maxUnavailable: 0, maxSurge: 100% } }
  minReadySeconds: 3
  template:
    metadata:
      # A controller of 0.6.0 stops writing while another lacks overlay/elected.
      labels: { app: overlay-gateway, overlay/elected: "true" }
    spec:
      serviceAccountName: overlay-gateway
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      priorityClassName: system-cluster-critical
      nodeSelector: {{ merge (dict) ($controller.nodeSelector | default dict) (dict "kubernetes.io/os" "linux") | toJson }}
      # These are only preferences, so that one node is enough.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range $key, $weight := dict "kubernetes.io/hostname" 100 "topology.kubernetes.io/zone" 50 }}
            - weight: {{ $weight }}
              podAffinityTerm:
                topologyKey: {{ $key }}
                labelSelector: { matchLabels: { app: overlay-gateway } }
                matchLabelKeys: [pod-template-hash]
            {{- end }}
      tolerations:
        {{- range $controller.tolerations }}
        - {{ toJson . }}
        {{- end }}
        - { key: node-role.kubernetes.io/control-plane, operator: Exists }
        # It is replaced soon after its node is declared lost, so that the other does not stay alone.
        - { key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 5 }
        - { key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5 }
      terminationGracePeriodSeconds: 5
      securityContext: { runAsNonRoot: true, {{ if not $gateway.assignedUserIds }}runAsUser: 65532, runAsGroup: 65532, {{ end }}seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: controller
          image: {{ include "overlay.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [overlay-kubernetes, gateway]
          terminationMessagePolicy: FallbackToLogsOnError
          ports: [{ name: proxies, containerPort: 9823 }, { name: metrics, containerPort: 9822 }]
          # The port opens once all objects are read, and a restart would not bring those sooner.
          startupProbe: { tcpSocket: { port: proxies }, periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 86400 }
          # These fail when the process hangs, and never because the API server is away.
          readinessProbe: { httpGet: { path: /healthz, port: metrics }, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 3 }
          livenessProbe: { httpGet: { path: /healthz, port: metrics }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: metadata.name } } }
            - { name: POD_IP, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: status.podIP } } }
            - { name: OVERLAY_CONTROLLERS, value: {{ quote $replicas }} }
            - { name: NODE_NAME, valueFrom: { fieldRef: { apiVersion: v1, fieldPath: spec.nodeName } } }
            # An emptyDir would stop `kubectl drain`.
            - { name: OVERLAY_SOCKET, value: /dev/shm/gateway.sock }
            {{- $own := dict "namespace" "overlay-system" "image" (include "overlay.image" .) "imagePullPolicy" .Values.image.pullPolicy
              "imagePullSecrets" .Values.imagePullSecrets "resources" .Values.resources.proxy "isMeshOnly" (not $hasGateway)
              "overlayDomain" (dig "dns" "domain" "overlay.internal" (.Values.config | default dict)) }}
            - name: OVERLAY_GATEWAY
              value: {{ merge $own $gateway | toJson | quote }}
          resources: {{ toJson .Values.resources.gateway }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
{{- /* On a single node, a budget would block every drain. `helm template` sees no nodes at all. */}}
{{- if and (gt $replicas 1) (ne 1 (len (dig "items" list (lookup "v1" "Node" "" "")))) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: overlay-gateway, namespace: overlay-system }
spec:
  selector: { matchLabels: { app: overlay-gateway } }
  minAvailable: 1
  # The pods of a failed rollout must not hold up a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
{{- end }}
{{- if not (include "overlay.hasNetwork" .) }}
---
# GKE admits critical pods outside kube-system only if a quota covers them.
apiVersion: v1
kind: ResourceQuota
metadata: { name: overlay-gateway, namespace: overlay-system }
spec:
  hard: { pods: 1k }
  scopeSelector:
    matchExpressions: [{ scopeName: PriorityClass, operator: In, values: [system-cluster-critical] }]
{{- end }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: routepolicies.overlay.internal
  labels: { gateway.networking.k8s.io/policy: Inherited }
  annotations: { helm.sh/resource-policy: keep }
spec:
  group: overlay.internal
  scope: Namespaced
  names: { kind: RoutePolicy, plural: routepolicies, singular: routepolicy }
  versions:
    - name: v1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Target, type: string, jsonPath: ".status.ancestors[0].ancestorRef.name" }
        - { name: Accepted, type: string, jsonPath: '.status.ancestors[0].conditions[?(@.type=="Accepted")].status' }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
      schema:
        openAPIV3Schema:
          description: Protects and speeds up the routes of a Gateway, or single routes. All policies of a rule apply together.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              properties:
                targetRefs:
                  description: Gateways or routes in this namespace. A sectionName is the name of a listener or of a rule. A route can also name the policy itself, in an ExtensionRef filter.
                  type: array
                  maxItems: 16
                  items:
                    type: object
                    required: [kind, name]
                    properties:
                      group: { type: string, enum: [gateway.networking.k8s.io], default: gateway.networking.k8s.io }
                      kind: { type: string, enum: [Gateway, HTTPRoute, GRPCRoute, TLSRoute, TCPRoute, UDPRoute] }
                      name: { type: string, maxLength: 253 }
                      sectionName: { type: string, maxLength: 253 }
                rateLimit:
                  description: Limits that each proxy applies by itself.
                  type: array
                  maxItems: 8
                  items:
                    type: object
                    required: [rate]
                    properties:
                      rate: { type: string, pattern: '^[1-9][0-9]{0,6}/[smh]$', description: "Such as 100/s, 30/m or 1000/h." }
                      burst: { type: integer, minimum: 1, maximum: 10000000 }
                      by: { type: string, pattern: '^(client|site|header:[\w-]{1,64})$', description: "client, site for all clients together, or header:NAME." }
                maxRequests: { type: integer, minimum: 1, maximum: 1000000, description: The most requests that each proxy has under way to one backend. }
                retry:
                  description: It replaces the retry of the rule itself.
                  type: object
                  properties:
                    attempts: { type: integer, minimum: 0, maximum: 10, description: The most retries of one request; 2 by default. }
                    statuses: { type: array, maxItems: 32, items: { type: integer, minimum: 400, maximum: 599 } }
                    timeout: { type: string, maxLength: 24, description: The wait for each attempt. }
                    backoff: { type: string, maxLength: 24, description: The pause before each retry. }
                    unsafeMethods: { type: boolean, description: Whether requests such as POST are retried too. }
                fault:
                  description: A delay or an error, for testing how clients cope with it.
                  type: object
                  properties:
                    delay: { type: string, maxLength: 24 }
                    status: { type: integer, minimum: 400, maximum: 599 }
                    percent: { type: number, minimum: 0, maximum: 100, description: The share of requests; all by default. }
                basicAuth:
                  type: object
                  required: [secretName]
                  properties:
                    secretName: { type: string, maxLength: 253, description: "A Secret whose key auth has lines as `htpasswd -nB` prints them." }
                jwt:
                  type: object
                  required: [issuer, audience]
                  properties:
                    issuer: { type: string, maxLength: 1024 }
                    audience: { type: string, maxLength: 1024 }
                    keys: { type: string, maxLength: 65536, description: The issuer's public keys as a JSON Web Key Set. }
                    keysUrl: { type: string, maxLength: 1024, description: Where the proxies fetch them instead. }
                    claims:
                      description: The claims that the backend gets, each with the name of its header.
                      type: object
                      maxProperties: 32
                      additionalProperties: { type: string, maxLength: 128 }
                forwardAuth:
                  description: A Service that is asked about each request. A status of 2xx lets the request pass.
                  type: object
                  required: [backendRef, path]
                  properties:
                    backendRef:
                      type: object
                      required: [name, port]
                      properties:
                        name: { type: string, maxLength: 63 }
                        namespace: { type: string, maxLength: 63 }
                        port: { type: integer, minimum: 1, maximum: 65535 }
                    path: { type: string, maxLength: 1024 }
                    copy: { type: array, maxItems: 32, items: { type: string, maxLength: 128 }, description: The headers of its answer that the backend gets. }
                    signIn: { type: string, maxLength: 1024, description: Where a client is sent after 401. Its own URL is appended. }
                sources: { type: array, minItems: 1, maxItems: 256, items: { type: string, maxLength: 49 }, description: The only addresses and ranges that are served. }
                denySources: { type: array, maxItems: 256, items: { type: string, maxLength: 49 } }
                maxBody: { type: string, maxLength: 24, description: "The largest body of a request, such as 10MiB." }
                compress: { type: boolean }
                cache: { type: boolean }
            status: { type: object, x-kubernetes-preserve-unknown-fields: true }
{{- end }}
