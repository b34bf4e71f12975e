# Three members, one to a node: kubectl apply -k deploy/kustomize
# Without TLS and users: see the chart beside it for those.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [services.yaml, statefulset.yaml, disruption.yaml]
images:
  - name: kelson
    newTag: 0.3.0
labels:
  - pairs: {app.kubernetes.io/name: kelson}
    includeSelectors: true
    includeTemplates: true
