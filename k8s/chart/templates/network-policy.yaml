{{- if .Values.networkPolicy.enabled -}}
# Tokens protect the ports for clients, so they are open by default. Only this release's nodes reach
# RPC.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "alluvium.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "alluvium.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        {{- range $name, $_ := include "alluvium.clientPorts" (merge (dict "component" "node") .) | fromYaml }}
        - port: {{ $name }}
          protocol: TCP
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- toYaml . | nindent 8 }}
        # The backup job and the subscriber.
        - podSelector:
            matchLabels:
              {{- include "alluvium.labels" $ | nindent 14 }}
      {{- end }}
    - from:
        - podSelector:
            {{- include "alluvium.allNodesSelector" . | nindent 12 }}
      ports:
        - port: 2559
          protocol: TCP
{{- end }}
