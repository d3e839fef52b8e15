# Three nodes on three hosts. Each message is stored on three disks, so any one host can fail.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base]
replicas:
- name: roost
  count: 3
patches:
- path: hosts.yaml
