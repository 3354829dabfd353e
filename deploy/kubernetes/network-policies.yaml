# The cluster's network plugin must enforce these policies. Prometheus is expected in the namespace `monitoring`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nothing-but
  namespace: fleetfed
spec:
  # Deny all ingress and egress by default, except DNS.
  podSelector: {}
  policyTypes: [Ingress, Egress]
  egress:
    - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}}]
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: nothing-but
  namespace: fleetfed-north
spec:
  # Deny all ingress and egress by default, except DNS.
  podSelector: {}
  policyTypes: [Ingress, Egress]
  egress:
    - to: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}}]
      ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: coordinator-metrics
  namespace: fleetfed
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: coordinator}}
  policyTypes: [Ingress]
  ingress:
    - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
      ports: [{port: 9464}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gateway-metrics
  namespace: fleetfed-north
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: gateway}}
  policyTypes: [Ingress]
  ingress:
    - from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
      ports: [{port: 9465}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: broker
  namespace: fleetfed
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: broker}}
  policyTypes: [Ingress]
  ingress:
    # From anywhere. TLS rejects clients without a certificate.
    - ports: [{port: 8883}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: broker
  namespace: fleetfed-north
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: broker}}
  policyTypes: [Ingress]
  ingress:
    # From anywhere. TLS rejects clients without a certificate.
    - ports: [{port: 8883}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: coordinator
  namespace: fleetfed
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: coordinator}}
  policyTypes: [Egress]
  egress:
    - to: [{podSelector: {matchLabels: {app.kubernetes.io/component: broker}}}]
      ports: [{port: 8883}]
    # PostgreSQL, in this namespace or outside the cluster.
    - ports: [{port: 5432}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: gateway
  namespace: fleetfed-north
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: gateway}}
  policyTypes: [Egress]
  egress:
    # To the site's broker, and to the cloud's, wherever that is.
    - ports: [{port: 8883}]
