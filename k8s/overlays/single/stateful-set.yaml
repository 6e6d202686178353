# A StatefulSet even for a single node, so that the node's name stays bound to its disk.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: alluvium
  labels:
    app.kubernetes.io/name: alluvium
    app.kubernetes.io/component: node
spec:
  serviceName: alluvium
  replicas: 1
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: alluvium
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: alluvium
        app.kubernetes.io/component: node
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
      terminationGracePeriodSeconds: 60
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
            # Used by commands that run in this container: the preStop hook and kubectl exec.
            - name: ALLUVIUM_TOKEN
              valueFrom:
                secretKeyRef:
                  name: alluvium
                  key: admin-token
          ports:
            - name: http
              containerPort: 2558
          # WAL replay can take a long time on a large node. The other probes start after this one
          # succeeds.
          startupProbe:
            httpGet:
              path: /health
              port: http
            periodSeconds: 5
            failureThreshold: 360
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
              cpu: 500m
              memory: 2Gi
            limits:
              memory: 2Gi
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
