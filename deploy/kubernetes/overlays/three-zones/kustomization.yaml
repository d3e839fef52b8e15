# Three nodes in three zones. Each message is stored in all three, so any one zone can fail.
#
# A single StatefulSet spans all zones. StatefulSets roll out independently, so with one per zone an
# update would restart all zones at the same time.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../three-nodes]
patches:
- path: zones.yaml
  target:
    kind: StatefulSet
