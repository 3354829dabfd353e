# The cloud and each site get separate namespaces, because they may run in separate clusters.
# The coordinator's administrators should have no access to a site. See docs/how-to/containers.md.
apiVersion: v1
kind: Namespace
metadata:
  name: fleetfed
  labels:
    app.kubernetes.io/part-of: fleetfed
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/enforce-version: latest
---
apiVersion: v1
kind: Namespace
metadata:
  name: fleetfed-north
  labels:
    app.kubernetes.io/part-of: fleetfed
    pod-security.kubernetes.io/enforce: restricted
    pod-security.kubernetes.io/enforce-version: latest
