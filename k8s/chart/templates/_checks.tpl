{{/*
Checks that refuse an installation or upgrade before it changes anything. `lookup` finds nothing
under `helm template`, so only the values are checked there.
*/}}

{{/* Checks the rules that the schema cannot express or explain. */}}
{{- define "alluvium.checkValues" -}}
{{- if not .Values.image.repository }}
  {{- fail "missing image.repository: build k8s/Dockerfile, push the image and set its name" }}
{{- end }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,38}$" .Release.Name) }}
  {{- fail (printf "invalid release name '%s': start with a letter, and use at most 39 letters, digits and hyphens" .Release.Name) }}
{{- end }}
{{- if ne (hasPrefix "file:" (.Values.backup.url | default "")) (not (empty .Values.backup.claimName)) }}
  {{- fail "invalid backup target: set backup.claimName if and only if backup.url starts with file:///backups" }}
{{- end }}
{{- if and .Values.tls.publicName (not .Values.tls.enabled) }}
  {{- fail "unused tls.publicName: set tls.enabled too" }}
{{- end }}
{{- if and .Values.tls.publicName .Values.backup.url (not .Values.backup.serverUrl) }}
  {{- fail (printf "missing backup.serverUrl: a public certificate cannot name a Service; set the URL that clients use for queries, such as https://%s:2558" .Values.tls.publicName) }}
{{- end }}
{{- if and (eq .Values.mode "single") (gt (int .Values.storage.replicas) 3) }}
  {{- fail "unused storage.replicas: the mode 'single' runs one node; set mode to 'cluster'" }}
{{- end }}
{{- if not (or .Values.serviceAccount.create .Values.serviceAccount.name) }}
  {{- fail "missing serviceAccount.name: name an existing account, or set serviceAccount.create" }}
{{- end }}
{{- range $component := list "ingest" "query" }}
  {{- $values := get $.Values $component }}
  {{- if and $values.serviceType (eq $.Values.mode "single") }}
    {{- fail (printf "unused %s.serviceType: the mode 'single' has one Service; set service.type" $component) }}
  {{- end }}
  {{- range $name, $_ := omit ($values.settings | default dict) "query_spill_bytes" }}
    {{- if and (eq $.Values.mode "cluster") (not $values.enabled) }}
      {{- fail (printf "unused %s.settings.%s: set %s.enabled, or move it to storage.settings" $component $name $component) }}
    {{- end }}
  {{- end }}
  {{- if gt (int $values.minReplicas) (int $values.maxReplicas) }}
    {{- fail (printf "invalid %s.minReplicas: use at most maxReplicas" $component) }}
  {{- end }}
  {{- /* The fallback is the binary's default. */}}
  {{- $spill := dig "settings" "query_spill_bytes" "10GiB" $values }}
  {{- if not (include "alluvium.exceeds" (list $values.scratchSize $spill)) }}
    {{- fail (printf "invalid %s.scratchSize: a large query would get the pod evicted; use more than %s.settings.query_spill_bytes (%v)" $component $component $spill) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Refuses a certificate that the backup job and the commands in pods cannot verify. */}}
{{- define "alluvium.checkCertificate" -}}
{{- if include "alluvium.hasPrivateCa" . }}
  {{- $name := include "alluvium.tlsSecretName" . }}
  {{- $secret := lookup "v1" "Secret" .Release.Namespace $name }}
  {{- if and (dig "data" "tls.crt" "" $secret) (not (dig "data" "ca.crt" "" $secret)) }}
    {{- fail (printf "missing ca.crt in the Secret '%s': add it, or set tls.publicName if the certificate is from a public CA" $name) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Refuses to start an empty database beside the volumes of the other mode. */}}
{{- define "alluvium.checkMode" -}}
{{- $pattern := printf "^data-%s-%s$" .Release.Name (eq .component "node" | ternary "storage-[0-9]+" "0") }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
  {{- if regexMatch $pattern .metadata.name }}
    {{- fail (printf "mode '%s' would abandon the volume claim %s: keep the mode, or restore a backup into a new release" $.Values.mode .metadata.name) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The values whose change needs a confirmation. The StatefulSet has them in an annotation. */}}
{{- define "alluvium.guardedValues" -}}
secretName: {{ include "alluvium.secretName" . | quote }}
tls.enabled: {{ .Values.tls.enabled | quote }}
objectStore.url: {{ .Values.objectStore.url | default "" | quote }}
backup.url: {{ .Values.backup.url | default "" | quote }}
{{- end }}

{{/* Refuses dangerous changes, unless they are confirmed for this revision. */}}
{{- define "alluvium.checkUpgrade" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "alluvium.name" .) }}
{{- $changes := list }}
{{- $new := include "alluvium.guardedValues" . | fromYaml }}
{{- range $name, $old := dig "metadata" "annotations" "alluvium/guarded-values" "{}" $live | fromJson }}
  {{- if and $old (ne $old (get $new $name)) }}
    {{- $changes = append $changes (printf "%s from '%s' to '%s'" $name $old (get $new $name)) }}
  {{- end }}
{{- end }}
{{- $replicas := dig "spec" "replicas" 0 $live | int }}
{{- if gt $replicas (int .Values.storage.replicas) }}
  {{- $changes = append $changes (printf "storage.replicas from %d to %v" $replicas .Values.storage.replicas) }}
{{- end }}
{{- range $component := list "ingest" "query" }}
  {{- $deployment := lookup "apps/v1" "Deployment" $.Release.Namespace (printf "%s-%s" $.Release.Name $component) }}
  {{- if and $deployment (not (get $.Values $component).enabled) }}
    {{- $changes = append $changes (printf "%s.enabled from 'true' to 'false'" $component) }}
  {{- end }}
{{- end }}
{{- if and $changes (ne (int .Values.confirmRevision) .Release.Revision) }}
  {{- fail (printf "dangerous change of %s: read \"Refused upgrades\" in k8s/README.md, then repeat with --set confirmRevision=%d" (join ", " $changes) .Release.Revision) }}
{{- end }}
{{- end }}
