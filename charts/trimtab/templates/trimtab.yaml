{{- /* Every object, from the files that kustomize reads: manifests/base and the components that the values name. The other values are patches. */}}
{{- $objects := list }}
{{- $patches := list }}
{{- $optional := list }}{{/* patches for what need not be there */}}
{{- $hashed := list }}{{/* the ConfigMaps whose names get a hash */}}
{{- $image := .Values.image }}
{{- $gateway := .Values.gateway | default dict }}{{/* absent when a release without it is upgraded with --reuse-values */}}
{{- $components := .Values.components }}
{{- if $gateway.enabled }}{{ $components = append $components "gateway" | uniq }}{{ end }}
{{- if (.Values.redis | default dict).enabled }}
  {{- if .Values.env.TRIMTAB_REDIS_URL }}{{ fail "set redis.enabled or env.TRIMTAB_REDIS_URL, not both" }}{{ end }}
  {{- $components = append $components "redis" | uniq }}
{{- end }}
{{- if and $gateway.maxReplicas (has "gateway" $components) }}{{ $components = append $components "gateway-autoscaling" | uniq }}{{ end }}
{{- /* Each of these values turns on the component gateway-NAME, whose volume is NAME. */}}
{{- $secrets := dict "tlsSecret" "tls" "apiKeysSecret" "api-keys" "serverCaSecret" "server-ca" "serverKeysSecret" "server-keys" "jobsWebhookSecret" "jobs-webhooks" }}
{{- $switches := dict "serverUrls" "server-urls" "accessLog" "access-log" "otlpEndpoint" "tracing" "forwardFleetCommands" "fleet-commands" "jobs" "jobs" "profiles" "profiles" }}
{{- range $value, $name := merge dict $secrets $switches }}
  {{- if and (get $gateway $value) (has "gateway" $components) }}{{ $components = printf "gateway-%s" $name | append $components | uniq }}{{ end }}
{{- end }}

{{- range $folder := prepend $components "../base" }}
  {{- $folder = printf "manifests/components/%s" $folder | clean }}
  {{- $kustomization := printf "%s/kustomization.yaml" $folder | $.Files.Get | required (printf "there is no %s" $folder) | fromYaml }}
  {{- range $kustomization.images }}{{ $image = $image | default (printf "%s:%s" .newName .newTag) }}{{ end }}
  {{- range $file := $kustomization.resources }}
    {{- $text := printf "%s/%s" $folder $file | $.Files.Get }}
    {{- range regexReplaceAll "image: trimtab\\S*" $text (printf "image: %s" $image) | splitList "\n---\n" }}
      {{- with fromYaml . }}{{ $objects = append $objects . }}{{ end }}
    {{- end }}
  {{- end }}
  {{- range $kustomization.configMapGenerator }}
    {{- $data := dict }}
    {{- range .files }}{{ $_ := printf "%s/%s" $folder . | $.Files.Get | set $data . }}{{ end }}
    {{- $metadata := pick .options "labels" "annotations" | merge (dict "name" .name) }}
    {{- $objects = append $objects (dict "apiVersion" "v1" "kind" "ConfigMap" "metadata" $metadata "data" $data) }}
    {{- if not .options.disableNameSuffixHash }}{{ $hashed = append $hashed (last $objects) }}{{ end }}
  {{- end }}
  {{- range $kustomization.patches }}
    {{- if .target }}{{ $optional = append $optional (fromYaml .patch) }}{{ else }}{{ $patches = append $patches (fromYaml .patch) }}{{ end }}
  {{- end }}
{{- end }}

{{- $roles := .Files.Get "manifests/managed-namespace/role.yaml" | splitList "\n---\n" }}
{{- if has "deletion-cost" $components }}
  {{- $roles = .Files.Get "manifests/managed-namespace/deletion-cost/role.yaml" | splitList "\n---\n" | concat $roles }}
{{- end }}
{{- range $namespace := .Values.namespaces }}
  {{- range $roles }}
    {{- $object := fromYaml . }}
    {{- $_ := set $object.metadata "namespace" $namespace }}
    {{- range $object.subjects }}{{ $_ := set . "namespace" $.Release.Namespace }}{{ end }}
    {{- $objects = append $objects $object }}
  {{- end }}
{{- end }}

{{- if and $gateway.profiles (has "gateway" $components) }}
  {{- $data := dict }}
  {{- range $name, $text := $gateway.profiles }}{{ $_ := set $data (printf "%s.yaml" $name) $text }}{{ end }}
  {{- $objects = append $objects (dict "apiVersion" "v1" "kind" "ConfigMap" "metadata" (dict "name" "trimtab-profiles") "data" $data) }}
  {{- $hashed = append $hashed (last $objects) }}
{{- end }}

{{- with .Values.policies }}
  {{- $data := dict }}
  {{- range $name, $text := . }}{{ $_ := set $data (printf "%s.yaml" $name) $text }}{{ end }}
  {{- $objects = append $objects (dict "apiVersion" "v1" "kind" "ConfigMap" "metadata" (dict "name" "trimtab-policies") "data" $data) }}
{{- end }}

{{- $env := list }}
{{- range $name, $value := .Values.env }}{{ $env = append $env (dict "name" $name "value" (toString $value)) }}{{ end }}
{{- $pod := dict "spec" (dict "containers" (list (dict "name" "trimtab" "env" $env))) }}
{{- $patches = append $patches (dict "kind" "Deployment" "metadata" (dict "name" "trimtab") "spec" (dict "template" $pod)) }}
{{- if has "gateway" $components }}
  {{- $env := list }}
  {{- with .Values.env.TRIMTAB_REDIS_URL }}{{ $env = append $env (dict "name" "TRIMTAB_REDIS_URL" "value" .) }}{{ end }}
  {{- with $gateway.otlpEndpoint }}{{ $env = append $env (dict "name" "OTEL_EXPORTER_OTLP_ENDPOINT" "value" .) }}{{ end }}
  {{- with $gateway.jobsWebhookUrls }}{{ $env = append $env (dict "name" "TRIMTAB_JOBS_WEBHOOK_URLS" "value" (join "," .)) }}{{ end }}
  {{- range $name, $value := $gateway.env }}{{ $env = append $env (dict "name" $name "value" (toString $value)) }}{{ end }}
  {{- $volumes := list }}
  {{- range $value, $name := $secrets }}
    {{- with get $gateway $value }}{{ $volumes = append $volumes (dict "name" $name "secret" (dict "secretName" .)) }}{{ end }}
  {{- end }}
  {{- $pod := dict "spec" (dict "initContainers" (list (dict "name" "picker" "env" $env)) "volumes" $volumes) }}
  {{- $patches = append $patches (dict "kind" "Deployment" "metadata" (dict "name" "trimtab-gateway") "spec" (dict "template" $pod)) }}
{{- end }}

{{- range $object := $objects }}
  {{- if and (eq $object.kind "Deployment") (eq $object.metadata.name "trimtab-gateway") }}
    {{- include "configureGateway" (list $object $gateway (prepend $.Values.namespaces $.Release.Namespace)) }}
  {{- else if and (eq $object.kind "HorizontalPodAutoscaler") (eq $object.metadata.name "trimtab-gateway") }}
    {{- with $gateway.replicas }}{{ $_ := set $object.spec "minReplicas" . }}{{ end }}
    {{- with $gateway.maxReplicas }}{{ $_ := set $object.spec "maxReplicas" . }}{{ end }}
    {{- if gt (int $object.spec.minReplicas) (int $object.spec.maxReplicas) }}{{ fail "gateway.maxReplicas must be at least gateway.replicas" }}{{ end }}
  {{- end }}
{{- end }}

{{- range $object := $objects }}
  {{- if has $object.kind (list "Deployment" "StatefulSet") }}
    {{- $patches = include "podValuesPatch" (list $object $.Values) | fromYaml | append $patches }}
  {{- end }}
{{- end }}

{{- range $patch := concat $optional $patches .Values.patches }}
  {{- $found := false }}
  {{- range $object := $objects }}
    {{- if and (eq $object.kind $patch.kind) (eq $object.metadata.name $patch.metadata.name) }}
      {{- include "patch" (list $object $patch) }}
      {{- $found = true }}
    {{- end }}
  {{- end }}
  {{- if not (or $found (has $patch $optional)) }}{{ fail (printf "there is no %s %s to patch" $patch.kind $patch.metadata.name) }}{{ end }}
{{- end }}

{{- range $hashed }}{{ include "appendHash" (list . $objects) }}{{ end }}

{{- range $object := $objects }}
  {{- with $.Values.labels }}
    {{- $labels := dict "labels" . }}
    {{- include "patch" (list $object.metadata $labels) }}
    {{- with dig "spec" "template" "" $object }}{{ include "patch" (list .metadata $labels) }}{{ end }}
  {{- end }}
---
{{ toYaml $object }}
{{- end }}
