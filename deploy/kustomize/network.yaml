# Only members reach the peer port. Only they and Pods labelled kelson-client=true reach the client port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kelson
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: kelson}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: kelson}
    - ports:
        - port: 2379
      from:
        - podSelector:
            # Kustomize would add the members' label to matchLabels.
            matchExpressions:
              - {key: kelson-client, operator: In, values: ["true"]}
