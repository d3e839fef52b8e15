# Evict one node at a time when draining hosts, so that every shard keeps its majority.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: roost
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: roost
