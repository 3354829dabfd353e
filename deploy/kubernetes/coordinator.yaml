# The coordinator. Its administrators should have no access to a gateway's namespace. See docs/how-to/containers.md.
apiVersion: v1
kind: Namespace
metadata:
  name: fleetfed
  labels: {pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coordinator, namespace: fleetfed}
data:
  settings.toml: |
    [coordinator]
    monitoring.listen = "0.0.0.0:9464"
    # The address and the password are in the Secret `database`.
    # To use SQLite, delete this setting, and that Secret's line in the volumes below.
    storage.database = "postgresql+psycopg:///?service=fleetfed"
    # standby: storage.blobs = "s3://fleetfed/fleet"
    # standby: storage.blobs_options = "/storage/s3.json"
---
apiVersion: v1
kind: Service
metadata: {name: coordinator, namespace: fleetfed}
spec:
  # Used only for metrics, which matter most when the pod is not ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
  ports: [{name: metrics, port: 9464}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: coordinator, namespace: fleetfed}
spec:
  # `replicas` defaults to 1. It is not set, so that applying this file keeps a standby (docs/how-to/standby.md).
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
        fsGroup: 10001
        # Only for a new volume. Later, it would make the private keys group-readable.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
      containers:
        - name: coordinator
          image: fleetfed/coordinator:0.6.0
          args:
            - join
            - /invitation/invitation
            - --run
            - --dir=/var/lib/fleetfed
            - --settings=/settings/settings.toml
            # standby: - --standby
          env: [{name: PGSERVICEFILE, value: /storage/pg_service.conf}]
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          ports: [{name: metrics, containerPort: 9464}]
          startupProbe: {httpGet: {path: /healthz, port: metrics}, periodSeconds: 3, failureThreshold: 100}
          livenessProbe: {httpGet: {path: /healthz, port: metrics}, periodSeconds: 15, timeoutSeconds: 10}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, timeoutSeconds: 10}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {cpu: "2", memory: 1Gi}
          volumeMounts:
            - {name: invitation, mountPath: /invitation}
            - {name: settings, mountPath: /settings}
            - {name: storage, mountPath: /storage}
            - {name: state, mountPath: /var/lib/fleetfed}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: invitation, secret: {secretName: invitation, defaultMode: 0440}}
        - {name: settings, configMap: {name: coordinator}}
        - name: storage
          projected:
            defaultMode: 0440
            sources:
              # Not optional, or a pod that is older than this Secret would start without it. Delete it for SQLite.
              - secret: {name: database}
              - secret: {name: objects, optional: true}
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 64Mi}}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: coordinator, namespace: fleetfed}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
      ports: [{port: 9464}]
  egress:
    - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}}]
      ports: [{port: 53, protocol: UDP}, {port: 53}]
    # The hub's broker, PostgreSQL, and S3 at Amazon, SeaweedFS or MinIO.
    - ports: [{port: 8883}, {port: 5432}, {port: 443}, {port: 8333}, {port: 9000}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: coordinator, namespace: fleetfed}
spec:
  # A drain never evicts the coordinator and its standby together.
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
