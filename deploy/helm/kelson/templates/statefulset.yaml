{{- $values := .Values }}
{{- $name := include "kelson.fullname" . }}
{{- $domain := include "kelson.domain" . }}
{{- $clientScheme := include "kelson.scheme" (list . "client") }}
{{- $peerScheme := include "kelson.scheme" (list . "peer") }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "kelson.metadata" (list . "") | nindent 2 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ $name }}-headless
  podManagementPolicy: {{ .Values.podManagementPolicy }}
  updateStrategy: {{- toYaml .Values.updateStrategy | nindent 4 }}
  selector:
    matchLabels: {{- include "kelson.selector" . | nindent 6 }}
  {{- with .Values.persistentVolumeClaimRetentionPolicy }}
  {{- if .enabled }}
  persistentVolumeClaimRetentionPolicy: {{- omit . "enabled" | toYaml | nindent 4 }}
  {{- end }}
  {{- end }}
  template:
    metadata:
      labels: {{- include "kelson.stringMap" (list . .Values.commonLabels .Values.podLabels (include "kelson.selector" . | fromYaml)) | nindent 8 }}
      annotations:
        # Another configuration is another start.
        {{- $checksum := dict "checksum/configuration" (include "kelson.yaml" (list . .Values.configuration) | sha256sum) }}
        {{- $scrape := .Values.metrics.enabled | ternary .Values.metrics.podAnnotations dict }}
        {{- include "kelson.stringMap" (list . $checksum $scrape .Values.podAnnotations) | nindent 8 }}
    spec:
      {{- include "kelson.podSpec" . | nindent 6 }}
      automountServiceAccountToken: {{ .Values.automountServiceAccountToken }}
      {{- with include "kelson.text" .Values.terminationGracePeriodSeconds }}
      terminationGracePeriodSeconds: {{ . }}
      {{- end }}
      {{- range $field := list "hostAliases" "nodeSelector" "tolerations" "topologySpreadConstraints" "initContainers" }}
      {{- with index $values $field }}
      {{ $field }}: {{- include "kelson.yaml" (list $ .) | nindent 8 }}
      {{- end }}
      {{- end }}
      {{- range $field := list "schedulerName" "priorityClassName" "runtimeClassName" }}
      {{- with index $values $field }}
      {{ $field }}: {{ quote . }}
      {{- end }}
      {{- end }}
      {{- if .Values.affinity }}
      affinity: {{- include "kelson.yaml" (list . .Values.affinity) | nindent 8 }}
      {{- else if eq .Values.podAntiAffinityPreset "soft" }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "kelson.selector" . | nindent 20 }}
      {{- else if eq .Values.podAntiAffinityPreset "hard" }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "kelson.selector" . | nindent 18 }}
      {{- end }}
      {{- if .Values.podSecurityContext.enabled }}
      securityContext: {{- include "kelson.security" .Values.podSecurityContext | nindent 8 }}
      {{- end }}
      containers:
        - name: etcd
          image: {{ include "kelson.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- with .Values.command }}
          command: {{- include "kelson.yaml" (list $ .) | nindent 12 }}
          {{- end }}
          {{- with .Values.args }}
          args: {{- include "kelson.yaml" (list $ .) | nindent 12 }}
          {{- end }}
          {{- if .Values.containerSecurityContext.enabled }}
          securityContext: {{- include "kelson.security" .Values.containerSecurityContext | nindent 12 }}
          {{- end }}
          env:
            - name: MY_POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - {name: ETCD_NAME, value: $(MY_POD_NAME)}
            - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
            - {name: ETCD_LOG_LEVEL, value: {{ ternary "debug" .Values.logLevel .Values.image.debug }}}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "{{ $clientScheme }}://0.0.0.0:{{ .Values.containerPorts.client }}"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "{{ $peerScheme }}://0.0.0.0:{{ .Values.containerPorts.peer }}"}
            - name: ETCD_ADVERTISE_CLIENT_URLS
              value: {{ $clientScheme }}://$(MY_POD_NAME).{{ $domain }}:{{ .Values.containerPorts.client }}
            - name: ETCD_INITIAL_ADVERTISE_PEER_URLS
              value: {{ $peerScheme }}://$(MY_POD_NAME).{{ $domain }}:{{ .Values.containerPorts.peer }}
            - name: ETCD_INITIAL_CLUSTER
              value: {{ range $number := until (int .Values.replicaCount) }}{{ if $number }},{{ end -}}
                {{ $name }}-{{ $number }}={{ $peerScheme }}://{{ $name }}-{{ $number }}.{{ $domain }}:{{ $values.containerPorts.peer }}
                {{- end }}
            - {name: ETCD_INITIAL_CLUSTER_TOKEN, value: {{ .Values.initialClusterToken | quote }}}
            {{- /* kelson refuses this variable beside a file that lacks the setting, and one member has no peers to heal from. */}}
            {{- if and .Values.selfHeal (or (gt (int .Values.replicaCount) 1) (not (or .Values.configuration .Values.existingConfigmap))) }}
            # A variable, because an older image ignores it but would reject the flag.
            - {name: KELSON_SELF_HEAL, value: "true"}
            {{- end }}
            {{- with .Values.initialClusterState }}
            - {name: ETCD_INITIAL_CLUSTER_STATE, value: {{ . | quote }}}
            {{- end }}
            {{- if .Values.metrics.useSeparateEndpoint }}
            - {name: ETCD_LISTEN_METRICS_URLS, value: "http://0.0.0.0:{{ .Values.containerPorts.metrics }}"}
            {{- end }}
            {{- with .Values.autoCompactionMode }}
            - {name: ETCD_AUTO_COMPACTION_MODE, value: {{ . | quote }}}
            {{- end }}
            {{- with include "kelson.text" .Values.autoCompactionRetention }}
            - {name: ETCD_AUTO_COMPACTION_RETENTION, value: {{ . | quote }}}
            {{- end }}
            {{- include "kelson.tlsVariables" (list . "client" "ETCD_") | trimSuffix "\n" | indent 12 }}
            {{- include "kelson.tlsVariables" (list . "peer" "ETCD_PEER_") | indent 12 }}
            {{- if .Values.auth.rbac.create }}
            - {name: ETCD_ROOT_PASSWORD_FILE, value: /opt/bitnami/etcd/secrets/{{ include "kelson.passwordKey" . }}}
            {{- else }}
            - {name: ALLOW_NONE_AUTHENTICATION, value: {{ ternary "yes" "no" .Values.auth.rbac.allowNoneAuthentication | quote }}}
            {{- end }}
            {{- with .Values.auth.token }}
            {{- if and .enabled (eq .type "jwt") }}
            - name: ETCD_AUTH_TOKEN
              value: jwt,priv-key=/opt/bitnami/etcd/certs/token/{{ .privateKey.filename }},sign-method={{ .signMethod }},ttl={{ .ttl }}
            {{- end }}
            {{- end }}
            {{- if .Values.startFromSnapshot.enabled }}
            - {name: ETCD_START_FROM_SNAPSHOT, value: "yes"}
            - {name: ETCD_INIT_SNAPSHOT_FILENAME, value: {{ required "startFromSnapshot.snapshotFilename names no file" .Values.startFromSnapshot.snapshotFilename | quote }}}
            {{- end }}
            {{- if .Values.disasterRecovery.enabled }}
            - {name: ETCD_DISASTER_RECOVERY, value: "yes"}
            {{- end }}
            {{- with .Values.extraEnvVars }}
            {{- include "kelson.yaml" (list $ .) | nindent 12 }}
            {{- end }}
          {{- include "kelson.envFrom" . | indent 10 }}
          ports:
            - {name: client, containerPort: {{ .Values.containerPorts.client }}}
            - {name: peer, containerPort: {{ .Values.containerPorts.peer }}}
            {{- if .Values.metrics.useSeparateEndpoint }}
            - {name: metrics, containerPort: {{ .Values.containerPorts.metrics }}}
            {{- end }}
          {{- range $probe, $path := dict "livenessProbe" "livez" "readinessProbe" "readyz" "startupProbe" "readyz" }}
          {{- $given := index $values $probe }}
          {{- with index $values (printf "custom%s" (title $probe)) }}
          {{ $probe }}: {{- include "kelson.yaml" (list $ .) | nindent 12 }}
          {{- else }}
          {{- if $given.enabled }}
          {{ $probe }}:
            {{- omit $given "enabled" | toYaml | nindent 12 }}
            {{- if and $values.auth.client.secureTransport (not $values.metrics.useSeparateEndpoint) }}
            # The kubelet has no certificate for a port that asks for one.
            {{- if eq $probe "livenessProbe" }}
            tcpSocket: {port: client}
            {{- else }}
            exec:
              command: [/opt/bitnami/scripts/etcd/healthcheck.sh]
            {{- end }}
            {{- else }}
            httpGet:
              path: /{{ $path }}
              port: {{ $values.metrics.useSeparateEndpoint | ternary "metrics" "client" }}
            {{- end }}
          {{- end }}
          {{- end }}
          {{- end }}
          {{- with .Values.lifecycleHooks }}
          lifecycle: {{- include "kelson.yaml" (list $ .) | nindent 12 }}
          {{- end }}
          {{- with .Values.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
            - {name: scratch, mountPath: /tmp}
            {{- if or .Values.configuration .Values.existingConfigmap }}
            - {name: configuration, mountPath: /opt/bitnami/etcd/conf, readOnly: true}
            {{- end }}
            {{- if .Values.auth.rbac.create }}
            - {name: password, mountPath: /opt/bitnami/etcd/secrets, readOnly: true}
            {{- end }}
            {{- if and .Values.auth.token.enabled (eq .Values.auth.token.type "jwt") }}
            - {name: token, mountPath: /opt/bitnami/etcd/certs/token, readOnly: true}
            {{- end }}
            {{- range $side := list "client" "peer" }}
            {{- if include "kelson.hasCertificates" (list $ $side) }}
            - {name: {{ $side }}-certificates, mountPath: /opt/bitnami/etcd/certs/{{ $side }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- if .Values.startFromSnapshot.enabled }}
            - {name: first-snapshot, mountPath: /init-snapshot, readOnly: true}
            {{- end }}
            {{- if .Values.disasterRecovery.enabled }}
            - {name: snapshots, mountPath: /snapshots, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- include "kelson.yaml" (list $ .) | nindent 12 }}
            {{- end }}
        {{- with .Values.sidecars }}
        {{- include "kelson.yaml" (list $ .) | nindent 8 }}
        {{- end }}
      volumes:
        - {name: scratch, emptyDir: {}}
        {{- if not .Values.persistence.enabled }}
        - {name: data, emptyDir: {}}
        {{- end }}
        {{- if or .Values.configuration .Values.existingConfigmap }}
        - name: configuration
          configMap:
            name: {{ default (printf "%s-configuration" $name) (tpl .Values.existingConfigmap .) | quote }}
        {{- end }}
        {{- if .Values.auth.rbac.create }}
        - name: password
          secret:
            secretName: {{ include "kelson.passwordSecret" . | quote }}
        {{- end }}
        {{- if and .Values.auth.token.enabled (eq .Values.auth.token.type "jwt") }}
        - name: token
          secret:
            secretName: {{ include "kelson.tokenSecret" . | quote }}
        {{- end }}
        {{- range $side := list "client" "peer" }}
        {{- if include "kelson.hasCertificates" (list $ $side) }}
        - name: {{ $side }}-certificates
          secret:
            secretName: {{ required (printf "auth.%s.existingSecret names no secret with certificates" $side) (tpl (index $values.auth $side).existingSecret $) | quote }}
        {{- end }}
        {{- end }}
        {{- if .Values.startFromSnapshot.enabled }}
        - name: first-snapshot
          persistentVolumeClaim:
            claimName: {{ required "startFromSnapshot.existingClaim names no volume" (tpl .Values.startFromSnapshot.existingClaim .) | quote }}
        {{- end }}
        {{- if .Values.disasterRecovery.enabled }}
        - name: snapshots
          persistentVolumeClaim:
            claimName: {{ include "kelson.snapshotClaim" . | quote }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- include "kelson.yaml" (list $ .) | nindent 8 }}
        {{- end }}
  {{- if or .Values.persistence.enabled .Values.extraVolumeClaimTemplates }}
  volumeClaimTemplates:
    {{- with .Values.persistence }}
    {{- if .enabled }}
    - metadata:
        name: data
        {{- with .annotations }}
        annotations: {{- include "kelson.stringMap" (list $ .) | nindent 10 }}
        {{- end }}
        {{- with .labels }}
        labels: {{- include "kelson.stringMap" (list $ .) | nindent 10 }}
        {{- end }}
      spec:
        accessModes: {{- toYaml .accessModes | nindent 10 }}
        resources:
          requests:
            storage: {{ include "kelson.text" .size | quote }}
        {{- with .selector }}
        selector: {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- with coalesce $values.global.storageClass .storageClass $values.global.defaultStorageClass }}
        storageClassName: {{ eq . "-" | ternary "" . | quote }}
        {{- end }}
    {{- end }}
    {{- end }}
    {{- with .Values.extraVolumeClaimTemplates }}
    {{- include "kelson.yaml" (list $ .) | nindent 4 }}
    {{- end }}
  {{- end }}
