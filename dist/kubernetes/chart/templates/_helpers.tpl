{{- define "overlay.image" -}}
{{- with .Values.image }}
{{- .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ .tag | default $.Chart.AppVersion }}{{ end }}
{{- end }}
{{- end }}

{{- /* Not empty if the overlay is the cluster's network. Values that `--reuse-values` has kept may have no key `network`. */}}
{{- define "overlay.hasNetwork" -}}
{{- if ne (toString (.Values.network).enabled) "false" }}true{{ end }}
{{- end }}

{{- /* Not empty if the gateway is on. It always is without the network. */}}
{{- define "overlay.hasGateway" -}}
{{- if or .Values.gateway.enabled (not (include "overlay.hasNetwork" .)) }}true{{ end }}
{{- end }}

{{- /* Not empty if some pod needs the Pod Security level `privileged`: those of the network, and proxies with host ports. */}}
{{- define "overlay.needsPrivileges" -}}
{{- include "overlay.hasNetwork" . }}
{{- range (.Values.gateway).classes }}
{{- if get (default dict .) "hostPorts" }}true{{ end }}
{{- end }}
{{- end }}

{{- /* The end of `metadata` for an object that `helm uninstall` must leave: it holds the authority's key or the user's objects. */}}
{{- define "overlay.keep" -}}
{{- if not .Values.plainManifest }}, annotations: { helm.sh/resource-policy: keep }{{ end }}
{{- end }}

{{- /* The nodes' paths and needs, from the preset unless a value names them. */}}
{{- define "overlay.node" -}}
{{- $preset := .Values.preset }}
{{- $isRancher := has $preset (list "k3s" "rke2") }}
{{- $kubeconfig := ternary (printf "/var/lib/rancher/%s/agent/kubelet.kubeconfig" $preset) "/etc/kubernetes/kubelet.conf" $isRancher }}
{{- if eq $preset "talos" }}{{ $kubeconfig = "/etc/kubernetes/kubeconfig-kubelet" }}{{ end }}
binDir: {{ .Values.cni.binDir | default "/opt/cni/bin" }}
confDir: {{ .Values.cni.confDir | default "/etc/cni/net.d" }}
kubeconfig: {{ .Values.kubelet.kubeconfig | default $kubeconfig }}
containerd: {{ or (eq $preset "debian") (and (eq $preset "kubeadm") (not .Values.cni.binDir)) }}
privileged: {{ ternary .Values.privileged (eq $preset "crio") (kindIs "bool" .Values.privileged) }}
{{- end }}

{{- /* The plain manifest cannot be told the file's name, so it mounts the directory. */}}
{{- define "overlay.kubeletVolume" -}}
{{- if .Values.plainManifest }}
        - { name: kubelet-config, hostPath: { path: /etc/kubernetes, type: DirectoryOrCreate } }
{{- else if not .Values.apiServer }}
        - { name: kubelet-kubeconfig, hostPath: { path: {{ (include "overlay.node" . | fromYaml).kubeconfig }}, type: File } }
{{- end }}
{{- end }}

{{- define "overlay.kubeletMount" -}}
{{- if .Values.plainManifest }}
            - { name: kubelet-config, mountPath: /host/etc/kubernetes, readOnly: true }
{{- else if not .Values.apiServer }}
            - { name: kubelet-kubeconfig, mountPath: /host/etc/kubernetes/kubelet.conf, readOnly: true }
{{- end }}
{{- end }}

{{- /* The variables of the agent and the issuer. They override those in the ConfigMap overlay-settings. */}}
{{- define "overlay.settings" -}}
{{- $ranges := .Values.ranges }}
{{- range $name, $value := dict
  "API_SERVER" .Values.apiServer "CLUSTER_DOMAIN" .Values.clusterDomain
  "POD_RANGES" (join "," $ranges.pods) "SERVICE_RANGES" (join "," $ranges.services)
  "NODE_PORT_RANGES" (join "," $ranges.nodePorts) "OUTSIDE_POOL" (join "," $ranges.outsidePool) }}
{{- if $value }}
            - { name: OVERLAY_{{ $name }}, value: {{ quote $value }} }
{{- end }}
{{- end }}
{{- end }}

{{- /* A map as TOML, one key to a line. Helm's own toToml would write 4096 as 4096.0. */}}
{{- define "overlay.toml" -}}
{{- range $section, $keys := . }}
{{- if kindIs "map" $keys }}
{{- range $key, $value := $keys }}
{{- if not (kindIs "invalid" $value) }}
{{- printf "%s.%s = %s\n" (toJson $section) (toJson $key) (include "overlay.tomlValue" $value) }}
{{- end }}
{{- end }}
{{- else if not (kindIs "invalid" $keys) }}
{{- printf "%s = %s\n" (toJson $section) (include "overlay.tomlValue" $keys) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "overlay.tomlValue" -}}
{{- $items := list }}
{{- if kindIs "map" . }}
{{- range $key, $value := . }}
{{- $items = append $items (printf "%s = %s" (toJson $key) (include "overlay.tomlValue" $value)) }}
{{- end }}
{{- printf "{ %s }" (join ", " $items) }}
{{- else if kindIs "slice" . }}
{{- range . }}
{{- $items = append $items (include "overlay.tomlValue" .) }}
{{- end }}
{{- printf "[%s]" (join ", " $items) }}
{{- else }}
{{- toJson . }}
{{- end }}
{{- end }}
