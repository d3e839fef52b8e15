# Restores the latest backup to the first pod's volume (see docs/BACKUPS.md). The namespace must
# contain the roost-bucket and roost-backup Secrets, and no Roost pods or volumes. Set the image,
# the volume size and the settings below, and then run:
#
#   kubectl --namespace roost apply --filename deploy/kubernetes/restore.yaml
#   kubectl --namespace roost logs --follow job/roost-restore     # retry if still starting
#
# Once it prints "restored backup", run:
#
#   kubectl --namespace roost delete job roost-restore
#
# Then create the cluster as usual, and reapply backup.yaml. The other pods join the first one. They
# become ready before they have received their replicas, so check progress with `roost status`.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-roost-0
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 20Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: roost-restore
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: restore
        image: registry.example/roost:1
        args:
        - restore
        - $(REPOSITORY)
        - --key-file=/backup/key
        - --set=name=roost-0
        - --set=data_dir=/var/lib/roost
        # If the nodes store files in a bucket:
        # - --set=media.bucket=s3://bucket/files
        # To replay the old nodes' audit logs, add them to the roost-backup Secret as a file:
        # - --replay=/backup/admin.log
        # If the repository contains backups from several clusters:
        # - --cluster=1a2b3c4d
        env:
        - name: REPOSITORY
          valueFrom:
            secretKeyRef:
              name: roost-backup
              key: repository
        envFrom:
        - secretRef:
            name: roost-bucket
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop: [ALL]
        volumeMounts:
        - name: data
          mountPath: /var/lib/roost
        - name: backup
          mountPath: /backup
          readOnly: true
      volumes:
      - name: data
        persistentVolumeClaim:
          claimName: data-roost-0
      - name: backup
        secret:
          secretName: roost-backup
