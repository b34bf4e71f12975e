apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kelson
spec:
  replicas: 3
  serviceName: kelson-members
  # All members have to come up before a new cluster is ready.
  podManagementPolicy: Parallel
  template:
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: kelson}
      automountServiceAccountToken: false
      # The Service would inject KELSON_PORT and other variables that look like settings.
      enableServiceLinks: false
      securityContext:
        fsGroup: 1001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: kelson
          image: kelson
          # This script sets the root password before it lets clients in.
          command: [/opt/bitnami/scripts/etcd/run.sh]
          env:
            - name: NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - {name: ETCD_NAME, value: $(NAME)}
            - {name: ETCD_DATA_DIR, value: /bitnami/etcd/data}
            - {name: ETCD_ROOT_PASSWORD_FILE, value: /opt/bitnami/etcd/secrets/password}
            - {name: KELSON_SELF_HEAL, value: "true"}
            - name: ETCD_INITIAL_CLUSTER
              value: kelson-0=http://kelson-0.kelson-members:2380,kelson-1=http://kelson-1.kelson-members:2380,kelson-2=http://kelson-2.kelson-members:2380
            - {name: ETCD_INITIAL_ADVERTISE_PEER_URLS, value: "http://$(NAME).kelson-members:2380"}
            - {name: ETCD_LISTEN_PEER_URLS, value: "http://0.0.0.0:2380"}
            - {name: ETCD_ADVERTISE_CLIENT_URLS, value: "http://$(NAME).kelson-members.$(NAMESPACE).svc:2379"}
            - {name: ETCD_LISTEN_CLIENT_URLS, value: "http://0.0.0.0:2379"}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
          # A start may read a large state or wait for a quorum. A restart helps with neither, so allow a month.
          startupProbe:
            httpGet: {path: /readyz, port: client}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 525600
          readinessProbe:
            httpGet: {path: /readyz, port: client}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: client}
            timeoutSeconds: 15
            failureThreshold: 8
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /bitnami/etcd}
            - {name: password, mountPath: /opt/bitnami/etcd/secrets, readOnly: true}
      volumes:
        - name: password
          secret: {secretName: kelson-root}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 8Gi}
