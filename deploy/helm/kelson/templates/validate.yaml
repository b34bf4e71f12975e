{{/* Rejects combinations of values that would be ignored or cannot work. Renders nothing. */}}

{{/* A subchart also receives the globals that are meant for other charts. */}}
{{- if not (contains "/charts/" .Template.BasePath) }}
{{- range $key, $_ := omit .Values.global "imageRegistry" "imagePullSecrets" "storageClass" "defaultStorageClass" "security" }}
{{- fail (printf "global.%s is not supported" $key) }}
{{- end }}
{{- end }}

{{- $isCluster := gt (int .Values.replicaCount) 1 }}
{{- if and $isCluster (eq .Values.podManagementPolicy "OrderedReady") }}
{{- fail "podManagementPolicy must be Parallel for more than one replica, because the first Pod is not ready without a quorum" }}
{{- end }}

{{/* A Pod that is scaled away stays a voter. The annotation ends with its Pod, so it confirms one removal. */}}
{{- $name := include "kelson.fullname" . }}
{{- $namespace := include "kelson.namespace" . }}
{{- range untilStep (int .Values.replicaCount) (lookup "apps/v1" "StatefulSet" $namespace $name | dig "spec" "replicas" 0 | int) 1 }}
{{- $pod := printf "%s-%d" $name . }}
{{- if ne (lookup "v1" "Pod" $namespace $pod | dig "metadata" "annotations" "kelson/removed" "") "true" }}
{{- fail (printf "lowering replicaCount would leave %s as a dead voter: run etcdctl member remove for it, then kubectl annotate -n %s pod %s kelson/removed=true" $pod $namespace $pod) }}
{{- end }}
{{- end }}

{{- $command := concat .Values.command .Values.args | toJson }}
{{- if and (or .Values.command .Values.args) (not (contains "/opt/bitnami/scripts/etcd/run.sh" $command)) }}
{{- range $field, $isSet := dict "auth.rbac.create" .Values.auth.rbac.create "startFromSnapshot.enabled" .Values.startFromSnapshot.enabled }}
{{- if $isSet }}
{{- fail (printf "%s has no effect unless command or args runs /opt/bitnami/scripts/etcd/run.sh" $field) }}
{{- end }}
{{- end }}
{{- end }}

{{/* A later variable would replace the chart's own without an error. */}}
{{- $own := list }}
{{- range $side, $prefix := dict "client" "ETCD_" "peer" "ETCD_PEER_" }}
{{- $own = concat $own (include "kelson.tlsVariables" (list $ $side $prefix) | fromYamlArray | default list) }}
{{- end }}
{{- if .Values.auth.rbac.create }}{{ $own = append $own (dict "name" "ETCD_ROOT_PASSWORD_FILE") }}{{ end }}
{{- range $extra := include "kelson.yaml" (list $ .Values.extraEnvVars) | fromYamlArray }}
{{- range $own }}
{{- if eq .name $extra.name }}{{ fail (printf "extraEnvVars cannot replace %s, which auth sets" .name) }}{{ end }}
{{- end }}
{{- end }}

{{- range $field := list "commonLabels" "podLabels" }}
{{- $labels := include "kelson.stringMap" (list $ (index $.Values $field)) | fromYaml }}
{{- range $key, $value := include "kelson.selector" $ | fromYaml }}
{{- if and (hasKey $labels $key) (ne (get $labels $key) $value) }}
{{- fail (printf "%s cannot change %s, which selects the members" $field $key) }}
{{- end }}
{{- end }}
{{- end }}

{{- with .Values.auth.rbac }}
{{- if and (not .create) (or .rootPassword .existingSecret) }}
{{- fail "auth.rbac.rootPassword and auth.rbac.existingSecret need auth.rbac.create; without it, clients need no password" }}
{{- end }}
{{- end }}

{{- range $side := list "client" "peer" }}
{{- $tls := index $.Values.auth $side }}
{{- range $field := list "enableAuthentication" "existingSecret" "caFilename" "useAutoTLS" }}
{{- if and (index $tls $field) (not $tls.secureTransport) }}
{{- fail (printf "auth.%s.%s needs auth.%s.secureTransport" $side $field $side) }}
{{- else if and (index $tls $field) $tls.useAutoTLS (ne $field "useAutoTLS") }}
{{- fail (printf "auth.%s.%s has no effect with auth.%s.useAutoTLS" $side $field $side) }}
{{- end }}
{{- end }}
{{- if and $tls.secureTransport $.Values.configuration (not $.Values.existingConfigmap) }}
{{- $file := include "kelson.yaml" (list $ $.Values.configuration) | fromYaml }}
{{- if not (get $file (printf "listen-%s-urls" $side) | toString | contains "https://") }}
{{- fail (printf "configuration replaces auth.%s.secureTransport, so it needs an https URL in listen-%s-urls" $side $side) }}
{{- end }}
{{- $block := get $file (printf "%s-transport-security" $side) | default dict }}
{{- if and $tls.enableAuthentication (not (and (get $block "trusted-ca-file") (get $block "client-cert-auth"))) }}
{{- fail (printf "configuration replaces auth.%s.enableAuthentication, so it needs trusted-ca-file and client-cert-auth in %s-transport-security" $side $side) }}
{{- end }}
{{- end }}
{{- end }}

{{/* A custom command may derive each Pod's own file. */}}
{{- if and (or .Values.configuration .Values.existingConfigmap) (not (or .Values.command .Values.args)) }}
{{- if $isCluster }}
{{- fail "configuration and existingConfigmap need replicaCount 1, because all Pods would get the same name and URLs; use extraEnvVars" }}
{{- end }}
{{- range $field := list "autoCompactionMode" "autoCompactionRetention" "initialClusterState" }}
{{- if index $.Values $field }}
{{- fail (printf "%s has no effect with configuration or existingConfigmap; set it in that file" $field) }}
{{- end }}
{{- end }}
{{- end }}
