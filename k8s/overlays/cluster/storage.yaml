apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: alluvium-storage
  labels:
    app.kubernetes.io/name: alluvium
    app.kubernetes.io/component: storage
spec:
  serviceName: alluvium-storage
  replicas: 3
  # Nodes must find each other before any of them is ready.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: 0
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: alluvium
      app.kubernetes.io/component: storage
  template:
    metadata:
      labels:
        app.kubernetes.io/name: alluvium
        app.kubernetes.io/component: storage
    spec:
      serviceAccountName: alluvium
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 120
      priorityClassName: alluvium-storage
      # Never two on one machine, which would take both along. Spreading them evenly is not enough: on two machines that is two on one.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: alluvium
                  app.kubernetes.io/component: storage
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: alluvium
              app.kubernetes.io/component: storage
      containers:
        - name: alluvium
          image: alluvium
          args:
            - serve
            - --config
            - /etc/alluvium/alluvium.toml
          env:
            - name: ALLUVIUM_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # The name stays when the pod's address changes.
            - name: ALLUVIUM_ADVERTISE
              value: $(ALLUVIUM_NODE_ID).alluvium-storage.$(NAMESPACE).svc:2558
            - name: ALLUVIUM_RPC_ADVERTISE
              value: $(ALLUVIUM_NODE_ID).alluvium-storage.$(NAMESPACE).svc:2559
            - name: ALLUVIUM_BOOTSTRAP_EXPECT
              value: "3"
            - name: ALLUVIUM_ROLES
              value: storage
            # For the commands that run in this container: preStop, and yours by kubectl exec.
            - name: ALLUVIUM_TOKEN
              valueFrom:
                secretKeyRef:
                  name: alluvium
                  key: admin-token
          ports:
            - name: http
              containerPort: 2558
            - name: rpc
              containerPort: 2559
          # Other nodes take over what this one leads, before it is told to end. The command gives up by itself in time,
          # and whatever becomes of it, the node stops: leaders are elected anew within seconds.
          lifecycle:
            preStop:
              exec:
                command:
                  - alluvium
                  - cluster
                  - hand-over
                  - --timeout
                  - 60s
          # Replaying the log of a large node takes its time; the other probes begin after it.
          startupProbe:
            httpGet:
              path: /health
              port: http
            periodSeconds: 5
            failureThreshold: 720
          readinessProbe:
            httpGet:
              path: /ready
              port: http
            periodSeconds: 5
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /health
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Memory is reserved whole, as what is not there cannot be borrowed; CPU may be. Memtables take a quarter of it (half where no files
          # can be had), each shard 64 MiB of newest rows, queries take query_memory_bytes, are ended at twice that,
          # and open files 256 MiB: 12 shards come to 5 GiB, 7 at worst.
          resources:
            requests:
              cpu: 1
              memory: 8Gi
            limits:
              memory: 8Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
          volumeMounts:
            - name: data
              mountPath: /var/lib/alluvium
            - name: config
              mountPath: /etc/alluvium/alluvium.toml
              subPath: alluvium.toml
              readOnly: true
            - name: secrets
              mountPath: /etc/alluvium/secrets
              readOnly: true
      volumes:
        - name: config
          configMap:
            name: alluvium
        - name: secrets
          secret:
            secretName: alluvium
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes:
          - ReadWriteOnce
        resources:
          requests:
            storage: 100Gi
