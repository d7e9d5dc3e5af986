{{- /* The IngressClasses. Only `overlay` names the controller of the shared proxies, so those never serve another class of the values. */}}
{{- $shared := "overlay.internal/ingress" }}
{{- $isDefault := "ingressclass.kubernetes.io/is-default-class" }}

{{- $classes := dict }}
{{- if include "overlay.hasGateway" . }}
{{- $classes = dict "overlay" dict }}
{{- $defaults := list }}
{{- range $name, $class := .Values.gateway.classes }}
{{- if kindIs "map" $class }}
{{- $classes = set $classes $name $class }}
{{- if $class.default }}{{ $defaults = append $defaults $name }}{{ end }}
{{- end }}
{{- end }}
{{- if gt (len $defaults) 1 }}
{{- fail (printf "only one of gateway.classes can be the default, but these are: %s" (join ", " $defaults)) }}
{{- end }}
{{- end }}

{{- /* An IngressClass may still own the shared proxies. Until a controller has undone that, they would be deleted with it. */}}
{{- $owners := list }}
{{- range $kind, $version := dict "Service" "v1" "Deployment" "apps/v1" }}
{{- range dig "metadata" "ownerReferences" list (lookup $version $kind "overlay-system" "overlay-ingress") }}
{{- $owners = append $owners .name }}
{{- end }}
{{- end }}
{{- if and (has "overlay" $owners) (not $classes) }}
{{- $classes = dict "overlay" dict }}
{{- end }}

{{- range $name, $class := $classes }}
{{- $found := lookup "networking.k8s.io/v1" "IngressClass" "" $name }}
{{- $annotations := dict }}
{{- $labels := dict "overlay.internal/class" "true" }}
{{- if $class.default }}{{ $annotations = set $annotations $isDefault "true" }}{{ end }}
{{- if has $name $owners }}{{ $annotations = set $annotations "helm.sh/resource-policy" "keep" }}{{ end }}

{{- /* Helm adopts no hand-made class, and its controller cannot be changed. So a hook replaces it by one that the next upgrade adopts. */}}
{{- $isHandMade := and (ne $name "overlay") (eq $shared (dig "spec" "controller" "" $found)) }}
{{- if and $isHandMade (eq "true" (dig "metadata" "annotations" $isDefault "" $found)) (not (hasKey $class "default")) }}
{{- fail (printf "the IngressClass %s must be replaced, and is the cluster's default; set gateway.classes.%s.default to true or false" $name $name) }}
{{- end }}

{{- /* No rollback undoes a hook. So it waits for the class's Service, which shows that a controller has accepted these values. */}}
{{- $isReplaced := false }}
{{- if and $isHandMade (not (has $name $owners)) }}
{{- range dig "items" list (lookup "v1" "Service" "overlay-system" "") }}
{{- if eq $name (dig "metadata" "annotations" "overlay/ingress-class" "" .) }}{{ $isReplaced = true }}{{ end }}
{{- end }}
{{- end }}
{{- if $isReplaced }}
{{- $labels = set $labels "app.kubernetes.io/managed-by" "Helm" }}
{{- $annotations = merge $annotations (dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation"
  "meta.helm.sh/release-name" $.Release.Name "meta.helm.sh/release-namespace" $.Release.Namespace) }}
{{- end }}

{{- /* Anybody else's is left alone. The controller serves a class by its name. */}}
{{- $isOurs := eq $.Release.Name (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $found) }}
{{- if or (not $found) $isOurs $isReplaced }}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: {{ quote $name }}
  labels: {{ toJson $labels }}
  {{- with $annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec: { controller: {{ ternary $shared "overlay.internal/separate-ingress" (eq $name "overlay") }} }
{{- end }}
{{- end }}
