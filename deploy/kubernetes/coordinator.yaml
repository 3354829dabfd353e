# The coordinator. PostgreSQL is not included. Provide a Service named `postgres`, or change the host in the settings.
apiVersion: v1
kind: ConfigMap
metadata:
  name: coordinator
  namespace: fleetfed
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
data:
  coordinator.toml: |
    identity = "/run/fleetfed/identity"
    state = "/var/lib/fleetfed"
    autostart = true

    [broker]
    host = "broker"

    [storage]
    # The password is in a file. libpq requires that only its owner can read it.
    database = "postgresql+psycopg://fleetfed@postgres/fleetfed?passfile=/run/fleetfed/identity/pgpass"
    # For a standby (docs/how-to/standby.md):
    # blobs = "file:///var/lib/fleetfed-objects/fleet"

    [model]
    file = "/run/fleetfed/model/model.tflite"

    [rounds.aggregation]
    # The policy from `fleetfed keys init` requires this. Anything weaker needs `fleetfed keys policy set` first.
    mode = "secure"
    minimum_cohort = 5

    [monitoring]
    listen = "0.0.0.0:9464"
---
apiVersion: v1
kind: Service
metadata:
  name: coordinator
  namespace: fleetfed
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
spec:
  # Used only for metrics, which matter most when the pod is not ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
  ports:
    - {name: metrics, port: 9464, targetPort: metrics}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: coordinator
  namespace: fleetfed
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
spec:
  # One replica, unless standby/patch.yaml makes a second one wait for PostgreSQL's lock.
  # A StatefulSet never starts a new pod before the old one is gone.
  replicas: 1
  serviceName: coordinator
  selector:
    matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
  template:
    metadata:
      labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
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
          image: fleetfed/coordinator:0.3.0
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
        - name: coordinator
          image: fleetfed/coordinator:0.3.0
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          ports:
            - {name: metrics, containerPort: 9464}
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
            requests: {cpu: 100m, memory: 256Mi}
            limits: {cpu: "2", memory: 1Gi}
          volumeMounts:
            - {name: settings, mountPath: /etc/fleetfed, readOnly: true}
            - {name: files, mountPath: /run/fleetfed/identity, subPath: identity, readOnly: true}
            - {name: model, mountPath: /run/fleetfed/model, readOnly: true}
            - {name: state, mountPath: /var/lib/fleetfed}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: settings
          configMap: {name: coordinator}
        - name: secret
          secret: {secretName: coordinator-identity, defaultMode: 0440}
        - name: files
          emptyDir: {medium: Memory, sizeLimit: 8Mi}
        # The first model and its card; the policy pins them (`fleetfed keys init --model`).
        - name: model
          configMap: {name: coordinator-model}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
