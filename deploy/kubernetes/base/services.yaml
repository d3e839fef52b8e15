# For clients. To open it to the outside, set `externalTrafficPolicy: Local` beside `type: LoadBalancer`, or all clients would seem to
# have the hosts' addresses.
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
# Names of the single pods, for each other. Founding a cluster needs the names before any pod is ready.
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
