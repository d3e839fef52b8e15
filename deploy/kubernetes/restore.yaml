# Restores the newest backup onto the volume of the first pod (docs/BACKUPS.md). Use a namespace without pods and volumes of Roost, with
# the secrets roost-bucket and roost-backup. Set the image, the size of the volume and the settings below, and then:
#
#   kubectl --namespace roost apply --filename deploy/kubernetes/restore.yaml
#   kubectl --namespace roost logs --follow job/roost-restore     # again, if it says that the container is waiting to start
#
# When it has printed "restored backup":
#
#   kubectl --namespace roost delete job roost-restore
#
# Then create the cluster as always, and apply backup.yaml again. The other pods join the first one. They are ready before they have
# their replicas: `roost status` shows how far they are.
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
        # If the nodes have this setting:
        # - --set=media.bucket=s3://bucket/files
        # The audit logs of the old nodes, as one more file in the secret roost-backup:
        # - --replay=/backup/admin.log
        # If the repository has backups of several clusters:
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
