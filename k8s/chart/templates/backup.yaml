{{- if .Values.backup.url }}
{{- $backup := .Values.backup }}
{{- $host := include "alluvium.serviceName" (merge (dict "role" "query") .) }}
{{- $hasPrivateCa := include "alluvium.hasPrivateCa" . }}
{{- with merge (dict "component" "backup" "host" $host "url" $backup.serverUrl) . -}}
# Scheduled backups. The job reads through a Service, and only it needs access to the target.
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "alluvium.metadata" . | nindent 2 }}
spec:
  schedule: {{ $backup.schedule | quote }}
  timeZone: {{ $backup.timeZone | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A pod that cannot start would block all later backups. An aborted backup's files are reused.
      activeDeadlineSeconds: 86400
      template:
        metadata:
          {{- include "alluvium.podMetadata" . | nindent 10 }}
        spec:
          {{- include "alluvium.podFields" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: alluvium
              {{- include "alluvium.containerFields" . | nindent 14 }}
              args:
                - backup
                - {{ print "--to=" $backup.url | quote }}
                {{- with int $backup.keep }}
                - --keep={{ . }}
                {{- end }}
              env:
                {{- include "alluvium.clientEnv" . | nindent 16 }}
                {{- with .Values.extraEnv }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
              {{- with $backup.secretName }}
              envFrom:
                - secretRef:
                    name: {{ . | quote }}
              {{- end }}
          {{- if or $hasPrivateCa $backup.claimName $backup.extraVolumes }}
              volumeMounts:
                {{- if $hasPrivateCa }}
                - name: tls
                  mountPath: /etc/alluvium/tls
                  readOnly: true
                {{- end }}
                {{- if $backup.claimName }}
                - name: backups
                  mountPath: /backups
                {{- end }}
                {{- include "alluvium.extraVolumeMounts" . | nindent 16 }}
          volumes:
            {{- if $hasPrivateCa }}
            - name: tls
              secret:
                secretName: {{ include "alluvium.tlsSecretName" . | quote }}
                defaultMode: 0440
                # The job does not need the private key.
                items:
                  - key: ca.crt
                    path: ca.crt
            {{- end }}
            {{- with $backup.claimName }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ . | quote }}
            {{- end }}
            {{- include "alluvium.extraVolumes" . | nindent 12 }}
          {{- end }}
{{- end }}
{{- end }}
