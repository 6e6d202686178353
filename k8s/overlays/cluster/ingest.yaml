apiVersion: apps/v1
kind: Deployment
metadata:
  name: alluvium-ingest
  labels:
    app.kubernetes.io/name: alluvium
    app.kubernetes.io/component: ingest
spec:
  # `replicas` is omitted because the HorizontalPodAutoscaler manages it.
  minReadySeconds: 5
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: alluvium
      app.kubernetes.io/component: ingest
  template:
    metadata:
      labels:
        app.kubernetes.io/name: alluvium
        app.kubernetes.io/component: ingest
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
      terminationGracePeriodSeconds: 75
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: alluvium
              app.kubernetes.io/component: ingest
          matchLabelKeys:
            - pod-template-hash
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: alluvium
              app.kubernetes.io/component: ingest
          matchLabelKeys:
            - pod-template-hash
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
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: ALLUVIUM_ADVERTISE
              value: $(POD_IP):2558
            - name: ALLUVIUM_RPC_ADVERTISE
              value: $(POD_IP):2559
            - name: ALLUVIUM_ROLES
              value: ingest
            # Equal to the query timeout. Storage nodes use a shorter drain timeout because a
            # running compaction would use all of it.
            - name: ALLUVIUM_DRAIN_TIMEOUT
              value: 60s
            # The shared settings are sized for larger pods. These values must fit the memory limit
            # and the emptyDir below.
            - name: ALLUVIUM_MEMORY_BYTES
              value: 800MiB
            - name: ALLUVIUM_QUERY_SPILL_BYTES
              value: 512MiB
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
          # Keep serving until every load balancer has seen that this pod is terminating.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          # The node responds once it has the cluster metadata, and the storage pods may have to
          # replay large WALs first. The other probes start after this one succeeds.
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
          # overcommitted.
          resources:
            requests:
              cpu: 1
              memory: 1Gi
            limits:
              memory: 1Gi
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
        # The node is stateless. This volume holds only its name and the spill files of large
        # queries.
        - name: data
          emptyDir:
            sizeLimit: 1Gi
