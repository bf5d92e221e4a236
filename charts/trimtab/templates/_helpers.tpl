{{- /* Puts a patch into an object: maps are merged, lists of things with a name by that name, null removes a field, all else is replaced. */}}
{{- define "patch" }}
  {{- $object := first . }}
  {{- range $key, $new := last . }}
    {{- $old := get $object $key }}
    {{- if and (kindIs "map" $old) (kindIs "map" $new) }}
      {{- include "patch" (list $old $new) }}
    {{- else if and (kindIs "slice" $old) (kindIs "slice" $new) (first $old | kindIs "map") (hasKey (first $old) "name") }}
      {{- range $item := $new }}
        {{- $found := false }}
        {{- range $old }}
          {{- if eq .name $item.name }}
            {{- include "patch" (list . $item) }}
            {{- $found = true }}
          {{- end }}
        {{- end }}
        {{- if not $found }}{{ $old = append $old $item }}{{ end }}
      {{- end }}
      {{- $_ := set $object $key $old }}
    {{- else if kindIs "invalid" $new }}
      {{- $_ := unset $object $key }}
    {{- else }}
      {{- $_ := set $object $key $new }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* Applies the `gateway` values to the gateway's Deployment. Takes the Deployment, those values, and the namespaces to serve by default. */}}
{{- define "configureGateway" }}
  {{- $deployment := index . 0 }}
  {{- $values := index . 1 }}
  {{- $namespaces := $values.namespaces | default list }}
  {{- $served := $values.policies | default list }}
  {{- if and $namespaces $served }}{{ fail "set gateway.namespaces or gateway.policies, not both" }}{{ end }}
  {{- if and $values.enabled (not $namespaces) (not $served) }}{{ $namespaces = index . 2 }}{{ end }}
  {{- range uniq $namespaces }}{{ $served = append $served (printf "--namespace=%s" .) }}{{ end }}
  {{- $picker := first $deployment.spec.template.spec.initContainers }}
  {{- $args := $picker.args }}
  {{- /* The component's arguments are the command, one policy, and flags. */}}
  {{- if $served }}{{ $args = concat (slice $args 0 1) $served (slice $args 2) }}{{ end }}
  {{- $_ := set $picker "args" (concat $args ($values.extraArgs | default list)) }}
  {{- with $values.replicas }}{{ $_ := set $deployment.spec "replicas" . }}{{ end }}
{{- end }}

{{- /* Renders the patch that gives a workload its placement, pull secrets and resources. Takes the workload and all values. */}}
{{- define "podValuesPatch" }}
  {{- $workload := first . }}
  {{- $values := last . }}
  {{- $pod := dict }}
  {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" }}
    {{- with index $values $field }}{{ $_ := set $pod $field . }}{{ end }}
  {{- end }}
  {{- $gateway := ($values.gateway).resources | default dict }}
  {{- $resources := dict "trimtab" $values.resources "picker" $gateway.picker "envoy" $gateway.envoy "redis" ($values.redis).resources }}
  {{- range $field := list "initContainers" "containers" }}
    {{- $containers := list }}
    {{- range $container := index $workload.spec.template.spec $field }}
      {{- with get $resources $container.name }}{{ $containers = append $containers (dict "name" $container.name "resources" .) }}{{ end }}
    {{- end }}
    {{- with $containers }}{{ $_ := set $pod $field . }}{{ end }}
  {{- end }}
  {{- dict "kind" $workload.kind "metadata" (pick $workload.metadata "name") "spec" (dict "template" (dict "spec" $pod)) | toYaml }}
{{- end }}

{{- /* Appends kustomize's hash of its data to a ConfigMap's name, and to the volumes that name it, so that a change restarts their pods. Takes it and all objects. */}}
{{- define "appendHash" }}
  {{- $configMap := first . }}
  {{- $name := $configMap.metadata.name }}
  {{- $digest := dict "kind" "ConfigMap" "name" "" "data" $configMap.data | toJson | sha256sum | trunc 10 }}
  {{- $hash := $digest | replace "0" "g" | replace "1" "h" | replace "3" "k" | replace "a" "m" | replace "e" "t" }}
  {{- $_ := printf "%s-%s" $name $hash | set $configMap.metadata "name" }}
  {{- range last . }}
    {{- range dig "spec" "template" "spec" "volumes" list . }}
      {{- if eq (dig "configMap" "name" "" .) $name }}{{ $_ := set .configMap "name" $configMap.metadata.name }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
