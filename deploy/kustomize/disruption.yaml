# Nodes are emptied one at a time, so that the cluster keeps its quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kelson
spec:
  maxUnavailable: 1
  # Kustomize does not create this selector, and without one no Pod is protected.
  selector:
    matchLabels: {app.kubernetes.io/name: kelson}
