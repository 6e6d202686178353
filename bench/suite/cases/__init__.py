"""The registry of all cases. Each module defines its flags, and its docstring is its help."""

from suite.cases import (
    alerts,
    asof,
    attributes,
    backup,
    busy,
    capacity,
    copy_from,
    delete,
    device_tokens,
    failover,
    imports,
    memory,
    mqtt,
    ndjson,
    protocols,
    query_node,
    tier,
    views,
    writes,
)
from suite.compare import main as compare
from suite.scale import main as scale

CASES = {
    "compare": compare.CASE,
    "scale": scale.CASE,
    **writes.CASES,
    "ndjson": ndjson.CASE,
    "copy": copy_from.CASE,
    "import": imports.CASE,
    "mqtt": mqtt.CASE,
    "device-tokens": device_tokens.CASE,
    "backup": backup.CASE,
    "delete": delete.CASE,
    "views": views.CASE,
    "alerts": alerts.CASE,
    "attributes": attributes.CASE,
    "tier": tier.CASE,
    "asof": asof.CASE,
    "protocols": protocols.CASE,
    "memory": memory.CASE,
    "failover": failover.CASE,
    "busy": busy.CASE,
    "query-node": query_node.CASE,
    "capacity": capacity.CASE,
}
