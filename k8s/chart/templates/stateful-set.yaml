{{- $isCluster := eq .Values.mode "cluster" }}
{{- with merge (dict "component" (ternary "storage" "node" $isCluster)) . }}
{{- include "alluvium.checkValues" . }}
{{- include "alluvium.checkCertificate" . }}
{{- include "alluvium.checkMode" . }}
{{- include "alluvium.checkUpgrade" . -}}
# The single node or the storage nodes. A StatefulSet keeps each node's name bound to its disk.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "alluvium.metadata" . | nindent 2 }}
  annotations:
    alluvium/guarded-values: {{ include "alluvium.guardedValues" . | fromYaml | toJson | quote }}
spec:
  serviceName: {{ include "alluvium.name" . }}
  replicas: {{ ternary .Values.storage.replicas 1 $isCluster }}
  {{- if $isCluster }}
  # The nodes must discover each other before any of them can become ready.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  {{- end }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: 0
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "alluvium.labels" . | nindent 6 }}
  template:
    metadata:
      {{- include "alluvium.podMetadata" . | nindent 6 }}
    spec:
      {{- include "alluvium.podFields" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ ternary 120 60 $isCluster }}
      {{- if $isCluster }}
      priorityClassName: {{ include "alluvium.priorityClassName" . | quote }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.zones.required }}
          labelSelector:
            matchLabels:
              {{- include "alluvium.labels" . | nindent 14 }}
      {{- end }}
      containers:
        - name: alluvium
          {{- include "alluvium.nodeContainerFields" . | nindent 10 }}
          {{- with .Values.objectStore.secretName }}
          envFrom:
            - secretRef:
                name: {{ . | quote }}
          {{- end }}
          {{- if $isCluster }}
          # The node stops even if this command fails. New leaders are then elected within seconds.
          # It keeps serving until every load balancer has seen that this pod is terminating.
          lifecycle:
            preStop:
              exec:
                command: [alluvium, cluster, transfer-leadership, --timeout, 60s, --min-duration, 5s]
          {{- end }}
      volumes:
        {{- include "alluvium.nodeVolumes" . | trim | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.volume.storageClassName }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.volume.size }}
{{- end }}
