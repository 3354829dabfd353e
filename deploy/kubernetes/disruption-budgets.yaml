apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: one-at-a-time
  namespace: fleetfed
spec:
  # Any pod may be evicted, so that a drain never blocks, but only one at a time.
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: fleetfed}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: one-at-a-time
  namespace: fleetfed-north
spec:
  # Any pod may be evicted, so that a drain never blocks, but only one at a time.
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: fleetfed}
