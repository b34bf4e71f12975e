{{- with .Values.metrics.podMonitor }}
{{- if and $.Values.metrics.enabled .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- include "kelson.customMetadata" (dict "top" $ "name" (include "kelson.fullname" $) "namespace" .namespace "component" "member" "labels" .additionalLabels) | nindent 2 }}
spec:
  namespaceSelector:
    matchNames: [{{ include "kelson.namespace" $ | quote }}]
  selector:
    matchLabels: {{- include "kelson.selector" $ | nindent 6 }}
  podMetricsEndpoints:
    - port: {{ $.Values.metrics.useSeparateEndpoint | ternary "metrics" "client" }}
      path: /metrics
      scheme: {{ .scheme }}
      interval: {{ .interval }}
      scrapeTimeout: {{ .scrapeTimeout }}
      {{- with .tlsConfig }}
      tlsConfig: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .relabelings }}
      relabelings: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if and $.Values.metrics.enabled .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "kelson.customMetadata" (dict "top" $ "name" (include "kelson.fullname" $) "namespace" .namespace "component" "member" "labels" .additionalLabels) | nindent 2 }}
spec:
  groups:
    - name: {{ include "kelson.fullname" $ }}
      rules: {{- required "metrics.prometheusRule.rules is empty: take those of deploy/prometheus/rules.yaml" (default "" .rules) | toYaml | nindent 8 }}
{{- end }}
{{- end }}
