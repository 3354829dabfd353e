# The hub: the enrollment service, the broker and the first site's gateway. See docs/how-to/containers.md.
apiVersion: v1
kind: Namespace
metadata:
  name: fleetfed-hub
  labels: {pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: hub, namespace: fleetfed-hub}
data:
  settings.toml: |
    [gateway]
    monitoring.listen = "0.0.0.0:9465"
---
apiVersion: v1
kind: Service
metadata: {name: hub, namespace: fleetfed-hub}
spec:
  type: LoadBalancer
  # Keeps the clients' addresses, for logs and rate limits.
  externalTrafficPolicy: Local
  # Members need the broker even while the gateway is not ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: hub}
  ports: [{name: enroll, port: 8443}, {name: mqtts, port: 8883}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: hub, namespace: fleetfed-hub}
spec:
  # Two pods with one identity could sign conflicting messages. A StatefulSet stops the old pod first.
  replicas: 1
  serviceName: hub
  selector:
    matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: hub}
  template:
    metadata:
      labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: hub}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        # Only for a new volume. Later, it would make the private keys group-readable.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: hub
          image: fleetfed/coordinator:0.6.0
          args:
            - join
            - /invitation/invitation
            - --run
            - --dir=/var/lib/fleetfed
            - --settings=/settings/settings.toml
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          ports: [{name: enroll, containerPort: 8443}, {name: mqtts, containerPort: 8883}, {name: metrics, containerPort: 9465}]
          startupProbe: {httpGet: {path: /healthz, port: metrics}, periodSeconds: 3, failureThreshold: 100}
          livenessProbe: {httpGet: {path: /healthz, port: metrics}, periodSeconds: 15, timeoutSeconds: 10}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 10}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {cpu: "2", memory: 1Gi}
          volumeMounts:
            - {name: invitation, mountPath: /invitation}
            - {name: settings, mountPath: /settings}
            - {name: state, mountPath: /var/lib/fleetfed}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: invitation, secret: {secretName: invitation, defaultMode: 0440}}
        - {name: settings, configMap: {name: hub}}
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 64Mi}}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: hub, namespace: fleetfed-hub}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: hub}
  policyTypes: [Ingress, Egress]
  ingress:
    # From anywhere. Clients need a certificate or an invitation.
    - ports: [{port: 8443}, {port: 8883}]
    - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
      ports: [{port: 9465}]
  egress:
    - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}}]
      ports: [{port: 53, protocol: UDP}, {port: 53}]
