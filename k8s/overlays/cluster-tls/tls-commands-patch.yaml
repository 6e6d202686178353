# The node's certificate must include localhost, or commands that run in its pod cannot verify it.
- op: add
  path: /spec/template/spec/containers/0/env/-
  value:
    name: ALLUVIUM_URL
    value: https://localhost:2558
- op: add
  path: /spec/template/spec/containers/0/env/-
  value:
    name: ALLUVIUM_CA_FILE
    value: /etc/alluvium/tls/ca.crt
