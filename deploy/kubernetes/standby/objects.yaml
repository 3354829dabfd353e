# The object store of an active and a standby coordinator. See docs/how-to/standby.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: coordinator-objects
  namespace: fleetfed
  labels: {app.kubernetes.io/name: fleetfed, app.kubernetes.io/component: coordinator}
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 20Gi}
