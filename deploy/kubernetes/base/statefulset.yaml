apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: roost
spec:
  serviceName: roost-peers
  replicas: 1
  # Bootstrap requires all initial nodes to reach each other, so they must start in parallel.
  podManagementPolicy: Parallel
  template:
    spec:
      # A terminating node keeps accepting clients for 10 s (drain_after_ms), then transfers its
      # sessions and leadership within 10 s. The remaining time is for the final sync and closing
      # the store.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      # Service variables such as ROOST_PORT would be mistaken for settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: roost
        image: roost
        args: [node]
        env:
        # Set in the environment rather than as an argument, so that `kubectl exec POD -- /roost
        # doctor` also picks it up.
        - name: ROOST_CONFIG
          value: /etc/roost/roost.toml
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: ROOST__NAME
          value: $(POD_NAME)
        # A shard's replicas are spread across zones and hosts. Kubernetes 1.35 and later exposes
        # the zone to pods. On earlier versions, pods know only their host, so with more pods than
        # zones a shard may have two replicas in one zone. Querying the API for the zone would
        # require permission to read all Node objects.
        - name: POD_ZONE
          valueFrom:
            fieldRef:
              fieldPath: metadata.labels['topology.kubernetes.io/zone']
        - name: POD_HOST
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: ROOST_CLUSTER__ZONE
          value: $(POD_ZONE)/$(POD_HOST)
        # The first pod bootstraps the cluster, and the others join it.
        - name: ROOST_CLUSTER__INITIAL_NODES
          value: roost-0.roost-peers:7500
        # A pod's IP address changes on every restart, but its DNS name is stable.
        - name: ROOST_ADVERTISE__PEER
          value: $(POD_NAME).roost-peers:7500
        - name: ROOST_CLUSTER__TOKENS
          valueFrom:
            secretKeyRef:
              name: roost-cluster
              key: tokens
        # For `kubectl exec POD -- /roost status` and `/roost account`.
        - name: ROOST_ADMIN_TOKEN_FILE
          value: /var/lib/roost/admin.token
        - name: XDG_CONFIG_HOME
          value: /tmp
        # Credentials for the S3 bucket that stores user files. See media.bucket.
        envFrom:
        - secretRef:
            name: roost-bucket
            optional: true
        ports:
        - name: client
          containerPort: 7400
        - name: web
          containerPort: 7700
        - name: xmpp
          containerPort: 5222
        - name: xmpps
          containerPort: 5223
        - name: peer
          containerPort: 7500
        - name: http
          containerPort: 7600
        # Opening the store can take minutes if there is a lot to recover.
        startupProbe:
          httpGet:
            path: /healthz
            port: http
          periodSeconds: 2
          failureThreshold: 300
        # Fails when the disk has been stalled for over 60 s. A restart either fixes the problem or
        # makes the disk failure visible.
        livenessProbe:
          httpGet:
            path: /healthz
            port: http
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 3
        # Fails while the node is waiting for peers or catching up. A restart would not help, so the
        # liveness probe does not check this. A terminating pod fails the probe immediately, but is
        # marked unready only after 10 s, because external load balancers may send clients until
        # then.
        readinessProbe:
          httpGet:
            path: /readyz
            port: http
          periodSeconds: 2
          timeoutSeconds: 2
          failureThreshold: 5
        resources:
          requests:
            cpu: 500m
            memory: 512Mi
          # Sessions can use three quarters of this limit. With 2 GiB, that allows 28,086 sessions.
          limits:
            memory: 2Gi
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
        volumeMounts:
        - name: data
          mountPath: /var/lib/roost
        - name: config
          mountPath: /etc/roost
          readOnly: true
        - name: tls
          mountPath: /etc/roost-tls
          readOnly: true
        - name: sms
          mountPath: /etc/roost-sms
          readOnly: true
        - name: push
          mountPath: /etc/roost-push
          readOnly: true
        # Credentials written by `roost account add` in a pod. They are deleted with the pod.
        - name: tmp
          mountPath: /tmp
      volumes:
      - name: config
        configMap:
          name: roost
      # The client-facing certificate, for example from cert-manager.
      - name: tls
        secret:
          secretName: roost-tls
      # The SMS provider's secret, for sign-up.
      - name: sms
        secret:
          secretName: roost-sms
          optional: true
      # Push service keys.
      - name: push
        secret:
          secretName: roost-push
          optional: true
      - name: tmp
        emptyDir:
          sizeLimit: 16Mi
  # A volume holds replicas' votes and messages, so it outlives its pod, even after a scale-down.
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests:
          storage: 20Gi
