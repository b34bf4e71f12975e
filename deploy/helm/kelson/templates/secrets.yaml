{{- $name := include "kelson.fullname" . }}
{{- $namespace := include "kelson.namespace" . }}
{{- if and .Values.auth.rbac.create (not .Values.auth.rbac.existingSecret) }}
{{- $old := dig "data" (include "kelson.passwordKey" .) "" (lookup "v1" "Secret" $namespace $name) }}
apiVersion: v1
kind: Secret
# The volumes outlive the release, and need their password.
metadata: {{- include "kelson.metadata" (list . "" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
data:
  {{ include "kelson.passwordKey" . | quote }}: {{ .Values.auth.rbac.rootPassword | default (b64dec $old) | default (randAlphaNum 20) | b64enc | quote }}
{{- end }}
{{- with .Values.auth.token }}
{{- if and .enabled (eq .type "jwt") (not .privateKey.existingSecret) }}
{{- $secret := include "kelson.tokenSecret" $ }}
{{- $old := dig "data" .privateKey.filename "" (lookup "v1" "Secret" $namespace $secret) }}
{{- if has .signMethod (list "ES384" "ES512") }}
{{- fail (printf "auth.token.signMethod %s needs auth.token.privateKey.existingSecret, because Helm cannot generate its key" .signMethod) }}
{{- end }}
{{- $algorithm := get (dict "ES256" "ecdsa" "EdDSA" "ed25519") .signMethod | default "rsa" }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "kelson.metadata" (list $ "-jwt-token") | nindent 2 }}
data:
  {{ .privateKey.filename | quote }}: {{ $old | default (genPrivateKey $algorithm | b64enc) }}
{{- end }}
{{- end }}
