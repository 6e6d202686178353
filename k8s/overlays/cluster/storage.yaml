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
  # The nodes must discover each other before any of them can become ready.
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
      # Never run two storage pods on one machine, whose failure would take down both. An even
      # spread is not enough: with two machines, it puts two pods on one.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: alluvium
                  app.kubernetes.io/component: storage
      # A preference, so that machines without a zone label can be used (see README.md, "Zones").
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
            # The DNS name is stable when the pod's IP address changes.
            - name: ALLUVIUM_ADVERTISE
              value: $(ALLUVIUM_NODE_ID).alluvium-storage.$(NAMESPACE).svc:2558
            - name: ALLUVIUM_RPC_ADVERTISE
              value: $(ALLUVIUM_NODE_ID).alluvium-storage.$(NAMESPACE).svc:2559
            - name: ALLUVIUM_BOOTSTRAP_EXPECT
              value: "3"
            - name: ALLUVIUM_ROLES
              value: storage
            # Kubernetes 1.35 and newer copy this label from the machine to the pod. Without the
            # label, the value is empty and the node has no zone.
            - name: ALLUVIUM_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            # Used by commands that run in this container: the preStop hook and kubectl exec.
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
          # Transfer this node's leaderships to other nodes before it receives SIGTERM. The command
          # has its own timeout. The node stops even if the command fails, and new leaders are then
          # elected within seconds.
          lifecycle:
            preStop:
              exec:
                command:
                  - alluvium
                  - cluster
                  - transfer-leadership
                  - --timeout
                  - 60s
          # WAL replay can take a long time on a large node. The other probes start after this one
          # succeeds. Only the readiness probe may use /ready, which also waits for all replicas.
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
          # The memory request equals the limit because memory, unlike CPU, cannot be safely
          # overcommitted. Change memory_bytes in alluvium.toml together with it.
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
