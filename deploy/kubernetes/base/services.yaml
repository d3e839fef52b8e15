# Service for clients. To expose it externally, set both `type: LoadBalancer` and
# `externalTrafficPolicy: Local`. Otherwise, all clients appear to come from the hosts' addresses.
apiVersion: v1
kind: Service
metadata:
  name: roost
spec:
  ipFamilyPolicy: PreferDualStack
  ports:
  - name: client
    port: 7400
    targetPort: client
  - name: web
    port: 7700
    targetPort: web
  - name: xmpp
    port: 5222
    targetPort: xmpp
  - name: xmpps
    port: 5223
    targetPort: xmpps
---
# Per-pod DNS names for peer traffic. Bootstrap needs them before any pod is ready.
apiVersion: v1
kind: Service
metadata:
  name: roost-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
  - name: peer
    port: 7500
    targetPort: peer
  - name: http
    port: 7600
    targetPort: http
