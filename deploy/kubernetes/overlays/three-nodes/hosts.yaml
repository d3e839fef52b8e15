apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: roost
spec:
  template:
    spec:
      # If two nodes shared a host and it failed, their shards would lose quorum. When there are
      # more pods than hosts, the pods are spread evenly. Cordoned hosts are ignored, unless fewer
      # than three hosts remain, in which case a pod stays pending.
      topologySpreadConstraints:
      - topologyKey: kubernetes.io/hostname
        maxSkew: 1
        minDomains: 3
        whenUnsatisfiable: DoNotSchedule
        nodeTaintsPolicy: Honor
        labelSelector:
          matchLabels:
            app.kubernetes.io/name: roost
      containers:
      - name: roost
        env:
        - name: ROOST_CLUSTER__INITIAL_NODES
          value: roost-0.roost-peers:7500,roost-1.roost-peers:7500,roost-2.roost-peers:7500
