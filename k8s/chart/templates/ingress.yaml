{{- if .Values.ingress.enabled }}
{{- $ingress := .Values.ingress }}
{{- if not $ingress.hosts }}
  {{- fail "missing ingress.hosts: list at least one, such as {host: db.example.com}" }}
{{- end -}}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  {{- include "alluvium.metadata" . | nindent 2 }}
  {{- with $ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- with $ingress.tls }}
  tls:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    {{- range $ingress.hosts }}
    - host: {{ .host | quote }}
      http:
        paths:
          {{- range .paths | default (list dict) }}
          - path: {{ .path | default "/" | quote }}
            pathType: {{ .pathType | default "Prefix" }}
            backend:
              service:
                name: {{ include "alluvium.serviceName" (merge (dict "role" (.service | default "query")) $) }}
                port:
                  name: http
          {{- end }}
    {{- end }}
{{- end }}
