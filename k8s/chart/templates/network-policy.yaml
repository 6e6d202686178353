# The ports for clients are open, because tokens protect them. Only this release's nodes reach RPC.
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
    - from:
        - podSelector:
            matchLabels:
              {{- include "alluvium.labels" . | nindent 14 }}
            matchExpressions:
              - key: app.kubernetes.io/component
                operator: In
                values: [storage, ingest, query]
      ports:
        - port: 2559
          protocol: TCP
