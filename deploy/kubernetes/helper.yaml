# The helper for `seed_holders = 2`. Run it in another organization's cluster, using the cloud broker's public name.
apiVersion: v1
kind: ConfigMap
metadata:
  name: helper
  namespace: fleetfed-helper
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: helper}
data:
  helper.toml: |
    identity = "/run/fleetfed/identity"
    state = "/var/lib/fleetfed"

    [broker]
    host = "broker.fleetfed.svc.cluster.local"

    [monitoring]
    listen = "0.0.0.0:9466"
---
apiVersion: v1
kind: Service
metadata:
  name: helper
  namespace: fleetfed-helper
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: helper}
spec:
  # Used only for metrics, which matter most when the pod is not ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: helper}
  ports:
    - {name: metrics, port: 9466, targetPort: metrics}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: helper
  namespace: fleetfed-helper
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: helper}
spec:
  # Always one replica. Two with the same identity could sign conflicting messages.
  # A StatefulSet never starts a new pod before the old one is gone.
  replicas: 1
  serviceName: helper
  selector:
    matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: helper}
  template:
    metadata:
      labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: helper}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Only for a new volume. Later, it would make the private keys in the state group-readable.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # A Secret's files are group-readable, and FleetFed rejects keys that others can read.
        - name: unpack
          image: fleetfed/helper:0.3.0
          command: [sh, -euc]
          args:
            - |
              umask 077
              rm -rf /files/identity
              mkdir /files/identity
              tar --extract --file=/secret/identity.tar --directory=/files/identity --no-same-owner --no-same-permissions
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {cpu: 500m, memory: 64Mi}
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: files, mountPath: /files}
      containers:
        - name: helper
          image: fleetfed/helper:0.3.0
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          ports:
            - {name: metrics, containerPort: 9466}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 15
            timeoutSeconds: 10
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
          resources:
            requests: {cpu: 50m, memory: 96Mi}
            limits: {cpu: "1", memory: 512Mi}
          volumeMounts:
            - {name: settings, mountPath: /etc/fleetfed, readOnly: true}
            - {name: files, mountPath: /run/fleetfed/identity, subPath: identity, readOnly: true}
            - {name: state, mountPath: /var/lib/fleetfed}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: settings
          configMap: {name: helper}
        - name: secret
          secret: {secretName: helper-identity, defaultMode: 0440}
        - name: files
          emptyDir: {medium: Memory, sizeLimit: 8Mi}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
