# Only Roost pods can reach the peer port. The client ports are open to everyone, and anything in
# the cluster can scrape metrics.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: roost
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: roost
  policyTypes: [Ingress]
  ingress:
  - ports:
    - port: client
    - port: web
    - port: xmpp
    - port: xmpps
  - from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/name: roost
    ports:
    - port: peer
  - from:
    - namespaceSelector: {}
    ports:
    - port: http
