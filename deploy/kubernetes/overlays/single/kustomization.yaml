# A single node with no replication, for evaluation only. Additional pods join the first one.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base]
