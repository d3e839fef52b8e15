# Daily backup (see docs/BACKUPS.md). The admin port is reachable only from inside a pod, so the job
# runs the command there, with the bucket credentials from the roost-bucket Secret. The job supplies
# the backup key, which is never stored on a node.
#
#   roost token > backup.key        # store a copy outside Kubernetes
#   kubectl --namespace roost create secret generic roost-backup --from-file=key=backup.key \
#     --from-literal=repository=s3://bucket/roost
#   kubectl --namespace roost exec --stdin roost-0 -- /roost backup init s3://bucket/roost \
#     --key-file /dev/stdin < backup.key
#   kubectl --namespace roost apply --filename deploy/kubernetes/backup.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: roost-backup
spec:
  schedule: 0 3 * * *
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        spec:
          serviceAccountName: roost-backup
          restartPolicy: OnFailure
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
          - name: backup
            # Any image with a shell and kubectl.
            image: docker.io/alpine/kubectl:1.34.1
            command:
            - sh
            - -c
            - kubectl exec --stdin roost-0 -- /roost backup "$(cat /backup/repository)" --key-file /dev/stdin --keep-daily 7 < /backup/key
            securityContext:
              allowPrivilegeEscalation: false
              capabilities:
                drop: [ALL]
            volumeMounts:
            - name: backup
              mountPath: /backup
              readOnly: true
          volumes:
          - name: backup
            secret:
              secretName: roost-backup
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: roost-backup
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: roost-backup
rules:
- apiGroups: [""]
  resources: [pods, pods/exec]
  resourceNames: [roost-0]
  verbs: [get, create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: roost-backup
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: roost-backup
subjects:
- kind: ServiceAccount
  name: roost-backup
