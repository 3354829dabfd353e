# The broker for the gateways and the coordinator.
apiVersion: v1
kind: Service
metadata:
  name: broker
  namespace: fleetfed
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker}
spec:
  # Sites connect from outside the cluster. Every client needs a certificate.
  type: LoadBalancer
  selector: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker}
  ports:
    - {name: mqtts, port: 8883, targetPort: mqtts}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: broker
  namespace: fleetfed
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker}
spec:
  replicas: 1
  serviceName: broker
  selector:
    matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: broker}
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
