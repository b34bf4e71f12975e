{{- with .Values.serviceAccount }}
{{- if .create }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "kelson.customMetadata" (dict "top" $ "name" (include "kelson.serviceAccount" $) "component" "member" "labels" .labels "annotations" .annotations) | nindent 2 }}
automountServiceAccountToken: {{ .automountServiceAccountToken }}
{{- end }}
{{- end }}
