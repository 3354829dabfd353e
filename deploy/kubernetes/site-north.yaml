# One site: its broker and its gateway. To add a site, copy this file and change the names.
apiVersion: v1
kind: Service
metadata:
  name: broker
  namespace: fleetfed-north
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker, fleetfed/site: north}
spec:
  # Devices connect from outside the cluster. Every client needs a certificate.
  type: LoadBalancer
  selector: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker, fleetfed/site: north}
  ports:
    - {name: mqtts, port: 8883, targetPort: mqtts}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: broker
  namespace: fleetfed-north
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker, fleetfed/site: north}
spec:
  replicas: 1
  serviceName: broker
  selector:
    matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker, fleetfed/site: north}
  template:
    metadata:
      labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker, fleetfed/site: north}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 1883
        runAsGroup: 1883
        fsGroup: 1883
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # A Secret's files are group-readable, and FleetFed rejects keys that others can read.
        - name: unpack
          image: fleetfed/broker:0.3.0
          command: [sh, -euc]
          args:
            - |
              umask 077
              rm -rf /files/broker
              mkdir /files/broker
              tar --extract --file=/secret/broker.tar --directory=/files/broker --no-same-owner --no-same-permissions
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {cpu: 500m, memory: 64Mi}
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: files, mountPath: /files}
      containers:
        - name: broker
          image: fleetfed/broker:0.3.0
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          ports:
            - {name: mqtts, containerPort: 8883}
          # Same check as in the image. A probe that connected would log a failed handshake.
          startupProbe:
            exec: {command: [grep, -qs, ":22B3 0\\{8,32\\}:0000 0A", /proc/net/tcp, /proc/net/tcp6]}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            exec: {command: [grep, -qs, ":22B3 0\\{8,32\\}:0000 0A", /proc/net/tcp, /proc/net/tcp6]}
            periodSeconds: 15
            failureThreshold: 3
          readinessProbe:
            exec: {command: [grep, -qs, ":22B3 0\\{8,32\\}:0000 0A", /proc/net/tcp, /proc/net/tcp6]}
            periodSeconds: 5
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {cpu: "1", memory: 512Mi}
          volumeMounts:
            - {name: files, mountPath: /etc/fleetfed, subPath: broker, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secret
          secret: {secretName: broker-files, defaultMode: 0440}
        - name: files
          emptyDir: {medium: Memory, sizeLimit: 64Mi}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 16Mi}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: gateway
  namespace: fleetfed-north
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: gateway, fleetfed/site: north}
data:
  gateway.toml: |
    identity = "/run/fleetfed/identity"
    state = "/var/lib/fleetfed"

    [broker]
    host = "broker"

    [upstream.broker]
    host = "broker.fleetfed.svc.cluster.local"

    [monitoring]
    listen = "0.0.0.0:9465"
---
apiVersion: v1
kind: Service
metadata:
  name: gateway
  namespace: fleetfed-north
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: gateway, fleetfed/site: north}
spec:
  # Used only for metrics, which matter most when the pod is not ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: gateway, fleetfed/site: north}
  ports:
    - {name: metrics, port: 9465, targetPort: metrics}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gateway
  namespace: fleetfed-north
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: gateway, fleetfed/site: north}
spec:
  # Always one replica. Two with the same identity could sign conflicting messages.
  # A StatefulSet never starts a new pod before the old one is gone.
  replicas: 1
  serviceName: gateway
  selector:
    matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: gateway, fleetfed/site: north}
  template:
    metadata:
      labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: gateway, fleetfed/site: north}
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
          image: fleetfed/gateway:0.3.0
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
        - name: gateway
          image: fleetfed/gateway:0.3.0
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          ports:
            - {name: metrics, containerPort: 9465}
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
            requests: {cpu: 100m, memory: 128Mi}
            limits: {cpu: "1", memory: 512Mi}
          volumeMounts:
            - {name: settings, mountPath: /etc/fleetfed, readOnly: true}
            - {name: files, mountPath: /run/fleetfed/identity, subPath: identity, readOnly: true}
            - {name: state, mountPath: /var/lib/fleetfed}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: settings
          configMap: {name: gateway}
        - name: secret
          secret: {secretName: gateway-identity, defaultMode: 0440}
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
          requests: {storage: 8Gi}
