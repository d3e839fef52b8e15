apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: roost
spec:
  serviceName: roost-peers
  replicas: 1
  # A cluster is founded when all its nodes have answered each other, so they must start together.
  podManagementPolicy: Parallel
  template:
    spec:
      # A node takes clients for 10 s more (drain_after_ms), and moves its sessions and leaderships within another 10 s. The rest is for
      # the last sync and for closing the store.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      # Variables of Services such as ROOST_PORT would look like settings.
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
        # Here and not among the arguments, so that `kubectl exec POD -- /roost doctor` finds it, too.
        - name: ROOST_CONFIG
          value: /etc/roost/roost.toml
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: ROOST__NAME
          value: $(POD_NAME)
        # Copies of a shard are in different zones, and on different hosts. Kubernetes tells pods their zone from version 1.35 on. Before,
        # they only know their host, and with more pods than zones a shard may have two copies in one zone. To ask the API for it, pods
        # would need the right to read all hosts.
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
        # The first pod founds the cluster, and others join it.
        - name: ROOST_CLUSTER__INITIAL_NODES
          value: roost-0.roost-peers:7500
        # A pod's address changes with each start, its name does not.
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
        # The keys of an S3 bucket for files of users, see media.bucket.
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
        # A node with much to recover may take minutes until its store is open.
        startupProbe:
          httpGet:
            path: /healthz
            port: http
          periodSeconds: 2
          failureThreshold: 300
        # Fails when the disk has hung for over 60 s. A new process helps then, or the pod shows that the disk is dead.
        livenessProbe:
          httpGet:
            path: /healthz
            port: http
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 3
        # Fails while the node waits for others or catches up. Restarting it would not help, so liveness does not ask this. A pod that
        # stops fails at once. It is believed after 10 s, because until then load balancers outside may still send clients.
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
          # Three quarters are for sessions, and bound their number: 28,086 with 2 GiB.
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
        # Credentials that `roost account add` writes in a pod. They are gone with the pod.
        - name: tmp
          mountPath: /tmp
      volumes:
      - name: config
        configMap:
          name: roost
      # The certificate for clients, for instance of cert-manager.
      - name: tls
        secret:
          secretName: roost-tls
      # The secret of the provider of text messages, for sign-up.
      - name: sms
        secret:
          secretName: roost-sms
          optional: true
      # The keys of push services.
      - name: push
        secret:
          secretName: roost-push
          optional: true
      - name: tmp
        emptyDir:
          sizeLimit: 16Mi
  # A volume is a replica's vote and messages: it outlives its pod, also when there are fewer pods.
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests:
          storage: 20Gi
