"""Tests that the chart applies valid values and refuses all others."""

import json
import re
import subprocess
import tomllib

import kubernetes_validate
import pytest
import yaml

from harness import ROOT
from harness.helm import (
    CHART,
    SEPARATE_PODS,
    WORKLOADS,
    RenderError,
    container,
    needs_helm,
    of_kind,
    readme_values,
    render,
    template,
)

pytestmark = [pytest.mark.slow, needs_helm]

SCHEMA = json.loads((CHART / "values.schema.json").read_text())
BACKUP = {"url": "s3://bucket/backups"}
PUBLIC_TLS = {"enabled": True, "publicName": "db.example.com"}


def variables(workload):
    return {variable["name"]: variable.get("value") for variable in container(workload)["env"]}


def test_chart_passes_the_linter():
    command = ["helm", "lint", "--strict", CHART, "--values=-"]
    subprocess.run(command, input=json.dumps(readme_values()), text=True, check=True)


def test_chart_has_the_version_of_the_workspace():
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == version


@pytest.mark.parametrize(
    "values, message",
    [
        ({"mode": "clutser"}, "mode"),
        ({"bakcup": {}}, "bakcup"),
        ({"tls": {"enabled": "false"}}, "enabled"),
        ({"image": {}}, "missing image.repository"),
        ({"settings": {"query_timeuot": "5m"}}, "query_timeuot"),
        ({"settings": {"shards": 4}}, "shards"),
        ({"storage": {"settings": {"data_dir": "/tmp"}}}, "data_dir"),
        ({"storage": {"replicas": 2}}, "replicas"),
        ({"query": {"memory": "512m"}}, "memory"),
        ({"query": {"minReplicas": 13}}, "invalid query.minReplicas"),
        ({"objectStore": {"url": "file:///var/lib/alluvium/history"}}, "url"),
        ({"backup": {"url": "file:///backups"}}, "invalid backup target"),
        ({"backup": {"url": "file:///tmp", "claimName": "backups"}}, "url"),
        ({"tls": PUBLIC_TLS, "backup": BACKUP}, "missing backup.serverUrl"),
        ({"tls": {"publicName": "db.example.com"}}, "set tls.enabled"),
        ({"storage": {"replicas": 5}}, "set mode to 'cluster'"),
        ({"mode": "cluster", "ingest": {"settings": {"log": "debug"}}}, "set ingest.enabled"),
        ({"ingest": {"serviceType": "NodePort"}}, "set service.type"),
        ({"serviceAccount": {"create": False}}, "missing serviceAccount.name"),
        ({"ingress": {"enabled": True}}, "missing ingress.hosts"),
        ({"ingress": {"hosts": [{"host": "a", "paths": [{"service": "storage"}]}]}}, "service"),
        ({"query": {"scratchSize": "10.5G"}}, "invalid query.scratchSize"),
        ({"ingest": {"settings": {"query_spill_bytes": 2**30}}}, "invalid ingest.scratchSize"),
    ],
)
def test_invalid_values_are_refused(values, message):
    with pytest.raises(RenderError, match=message):
        render(values)


def test_schema_refuses_unknown_keys_in_every_section():
    for name, section in (SCHEMA["properties"] | SCHEMA["definitions"]).items():
        assert "properties" not in section or section["additionalProperties"] is False, name


def test_schema_accepts_exactly_the_settings_that_are_neither_derived_nor_secret():
    reference = (ROOT / "docs/reference/settings.md").read_text()
    settings = set(re.findall(r"^\| `(\w+)` \|", reference, re.MULTILINE))
    derived = re.findall(r"^(\w+):", (CHART / "templates/_settings.tpl").read_text(), re.MULTILINE)
    expected = settings - {*derived, "node_id", "zone", "admin_token", "alert_target"}
    assert SCHEMA["definitions"]["settings"]["propertyNames"]["enum"] == sorted(expected)


def test_settings_of_a_component_override_the_shared_ones():
    shared = {"split_bytes": 10**12, "auto_create_databases": True, "cors_origins": ["a", "b"]}
    own = {"split_bytes": 0, "auto_create_databases": False, "cors_origins": ["c"]}
    objects = render(
        SEPARATE_PODS | {"settings": shared, "ingest": {"enabled": True, "settings": own}}
    )
    for workload in of_kind(objects, *WORKLOADS):
        actual = [variables(workload)[f"ALLUVIUM_{name.upper()}"] for name in shared]
        is_ingest = workload["metadata"]["name"] == "alluvium-ingest"
        assert actual == (["0", "false", "c"] if is_ingest else [str(10**12), "true", "a,b"])


def test_adding_a_fourth_storage_node_restarts_no_pod():
    def templates(values):
        return [template(w) for w in of_kind(render(SEPARATE_PODS | values), *WORKLOADS)]

    assert templates({"storage": {"replicas": 4}}) == templates({})


def test_releases_share_no_object_and_no_pod():
    releases = [("a", "x"), ("b", "x"), ("a", "z")]
    names = []
    for release, namespace in releases:
        objects = render(readme_values(), release, namespace)
        names += [
            (o["kind"], o["metadata"].get("namespace"), o["metadata"]["name"]) for o in objects
        ]
        text = json.dumps(objects)
        assert text.count("io/name") == text.count(f'io/instance": "{release}"')
    assert len(names) == len(set(names))


@pytest.mark.parametrize("mode", ["single", "cluster"])
def test_public_certificate_needs_no_ca_and_no_internal_name(mode):
    backup = BACKUP | {"serverUrl": "https://db.example.com"}
    objects = render({"mode": mode, "tls": PUBLIC_TLS, "backup": backup})
    assert not re.search('ALLUVIUM_CA_FILE|"ca.crt"', json.dumps(objects))

    for node in of_kind(objects, *WORKLOADS):
        assert variables(node)["ALLUVIUM_URL"] == "https://db.example.com:2558"
        [alias] = template(node)["spec"]["hostAliases"]
        assert alias == {"ip": "127.0.0.1", "hostnames": ["db.example.com"]}

    [job] = of_kind(objects, "CronJob")
    assert variables(job)["ALLUVIUM_URL"] == backup["serverUrl"]
    assert "hostAliases" not in template(job)["spec"]


def test_no_pod_starts_without_the_private_ca():
    for workload in of_kind(render(readme_values()), "CronJob", *WORKLOADS):
        [tls] = [v for v in template(workload)["spec"]["volumes"] if v["name"] == "tls"]
        assert {"key": "ca.crt", "path": "ca.crt"} in tls["secret"]["items"]


def test_values_of_a_parent_chart_are_accepted():
    assert render({"enabled": True, "global": {"a": 1}}) == render({})


def test_variables_and_annotations_reach_every_pod():
    values = {"extraEnv": [{"name": "A", "value": "1"}], "podAnnotations": {"b": "2"}}
    for workload in of_kind(render(readme_values() | values), "CronJob", *WORKLOADS):
        assert variables(workload)["A"] == "1"
        assert template(workload)["metadata"]["annotations"] == {"b": "2"}


def test_labels_and_security_context_reach_every_pod():
    values = {
        "podLabels": {"team": "1", "app.kubernetes.io/name": "other"},
        "podSecurityContext": {"runAsUser": None, "fsGroup": 1000680000},
    }
    for workload in of_kind(render(readme_values() | values), "CronJob", *WORKLOADS):
        labels = template(workload)["metadata"]["labels"]
        assert labels == workload["metadata"]["labels"] | {"team": "1"}
        context = template(workload)["spec"]["securityContext"]
        assert context["runAsNonRoot"] and context["fsGroup"] == 1000680000
        assert "runAsUser" not in context


def test_source_ranges_apply_to_the_services_for_clients():
    values = {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]}
    services = of_kind(render({"mode": "cluster", "service": values}), "Service")
    names = {s["metadata"]["name"] for s in services if "loadBalancerSourceRanges" in s["spec"]}
    assert names == {"alluvium-ingest", "alluvium-query"}


def component_workload(component, values):
    """Renders a release in which `component` exists and has `values`, and returns its workload."""
    kafka = {"url": "kafka://broker", "topics": ["cars=fleet"]}
    base = SEPARATE_PODS | {"backup": BACKUP, "kafka": kafka}
    if component == "node":
        base |= {"mode": "single"}
    objects = render(base | {component: base.get(component, {}) | values})
    [workload] = [
        workload
        for workload in of_kind(objects, "CronJob", *WORKLOADS)
        if workload["metadata"]["labels"]["app.kubernetes.io/component"] == component
    ]
    return workload


@pytest.mark.parametrize("component", ["node", "storage", "ingest", "query", "backup", "kafka"])
def test_values_in_the_format_of_kubernetes_reach_the_pod(component):
    term = {"matchExpressions": [{"key": "pool", "operator": "Exists"}]}
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
    values = {
        "cpu": 1,
        "memory": "3Gi",
        "resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "2"}},
        "affinity": {"nodeAffinity": required},
        "initContainers": [{"name": "prepare", "image": "tools"}],
        "extraVolumes": [{"name": "extra", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
    }
    workload = component_workload(component, values)
    kubernetes_validate.validate(workload, "1.34", strict=True)

    spec = template(workload)["spec"]
    assert spec["affinity"]["nodeAffinity"] == required
    assert ("podAntiAffinity" in spec["affinity"]) == (component == "storage")
    security = {"securityContext": container(workload)["securityContext"]}
    assert spec["initContainers"] == [values["initContainers"][0] | security]
    assert values["extraVolumes"][0] in spec["volumes"]
    assert values["extraVolumeMounts"][0] in container(workload)["volumeMounts"]
    assert container(workload)["resources"] == {
        "requests": {"cpu": "100m", "memory": "3Gi"},
        "limits": {"cpu": "2", "memory": "3Gi"},
    }


@pytest.mark.parametrize(
    "resources, requests, limits",
    [
        ({"limits": {"memory": "1.5Gi", "cpu": "500m"}}, ["500m", "1.5Gi"], ["500m", "1.5Gi"]),
        ({"requests": {"memory": "16Gi"}}, ["1", "16Gi"], [None, "16Gi"]),
        ({"limits": {"cpu": 0.25}}, ["0.25", "8Gi"], [0.25, "8Gi"]),
        ({"limits": {"cpu": "1500m", "memory": 2**30}}, ["1", 2**30], ["1500m", 2**30]),
        ({"requests": {"cpu": "100m"}, "limits": {"cpu": 0.1}}, ["100m", "8Gi"], [0.1, "8Gi"]),
        ({"requests": {"memory": "1G"}, "limits": {"memory": "1Gi"}}, ["1", "1G"], [None, "1Gi"]),
        ({"requests": {"cpu": 0}, "limits": None}, [0, "8Gi"], [None, "8Gi"]),
    ],
)
def test_partial_resources_keep_requests_within_limits(resources, requests, limits):
    workload = component_workload("storage", {"resources": resources})
    actual = container(workload)["resources"]
    assert [actual["requests"].get(name) for name in ["cpu", "memory"]] == requests
    assert [actual["limits"].get(name) for name in ["cpu", "memory"]] == limits
    # Without this variable, the node follows the limit.
    assert "ALLUVIUM_MEMORY_BYTES" not in variables(workload)


@pytest.mark.parametrize(
    "name, amount, limit",
    [
        ("cpu", 1, "900m"),
        ("memory", "1Gi", "1G"),
        ("memory", "2e9", 2**30),
        ("ephemeral-storage", "1Ti", "900Gi"),
    ],
)
def test_request_above_its_limit_is_refused(name, amount, limit):
    resources = {"requests": {name: amount}, "limits": {name: limit}}
    with pytest.raises(RenderError, match=f"invalid node.resources.requests.{name}"):
        render({"node": {"resources": resources}})


def test_security_context_of_an_init_container_overrides_that_of_the_chart():
    own = {"readOnlyRootFilesystem": False, "runAsUser": 1000}
    containers = [{"name": "a", "securityContext": own}, {"name": "b"}]
    workload = component_workload("node", {"initContainers": containers})
    default = container(workload)["securityContext"]
    contexts = [c["securityContext"] for c in template(workload)["spec"]["initContainers"]]
    assert contexts == [default | own, default]


def test_ingest_service_alone_can_be_exposed():
    values = {
        "mode": "cluster",
        "service": {"loadBalancerSourceRanges": ["10.0.0.0/8"]},
        "ingest": {"serviceType": "LoadBalancer"},
    }
    _, ingest, query = [service["spec"] for service in of_kind(render(values), "Service")]
    assert ingest["type"] == "LoadBalancer" and ingest["loadBalancerSourceRanges"]
    assert query["type"] == "ClusterIP" and "loadBalancerSourceRanges" not in query


@pytest.mark.parametrize("create", [True, False])
def test_pods_use_the_named_service_account(create):
    objects = render(readme_values() | {"serviceAccount": {"name": "db", "create": create}})
    accounts = [account["metadata"]["name"] for account in of_kind(objects, "ServiceAccount")]
    assert accounts == (["db"] if create else [])
    for workload in of_kind(objects, "CronJob", *WORKLOADS):
        assert template(workload)["spec"]["serviceAccountName"] == "db"


def test_ingress_of_the_readme_has_tls_and_hides_the_metrics():
    [ingress] = of_kind(render(readme_values()), "Ingress")
    [tls] = ingress["spec"]["tls"]
    assert tls["secretName"] not in {"alluvium-tls", "alluvium-rpc-tls"}
    for rule in ingress["spec"]["rules"]:
        assert rule["host"] in tls["hosts"]
        assert not any("/metrics".startswith(path["path"]) for path in rule["http"]["paths"])


def test_anti_affinity_of_storage_pods_can_be_replaced():
    workload = component_workload("storage", {"affinity": {"podAntiAffinity": {}}})
    assert template(workload)["spec"]["affinity"] == {"podAntiAffinity": {}}


def test_annotations_of_a_service_override_the_shared_ones():
    values = {
        "mode": "cluster",
        "service": {"annotations": {"a": "shared", "b": "shared"}},
        "ingest": {"serviceAnnotations": {"a": "ingest"}},
        "storage": {"serviceAnnotations": {"c": "storage"}},
    }
    services = [service["metadata"] for service in of_kind(render(values), "Service")]
    assert {service["name"]: service["annotations"] for service in services} == {
        "alluvium-ingest": {"a": "ingest", "b": "shared"},
        "alluvium-query": {"a": "shared", "b": "shared"},
        "alluvium-storage": {"c": "storage"},
    }


@pytest.mark.parametrize(
    "mode, names",
    [("single", ["alluvium"] * 2), ("cluster", ["alluvium-query", "alluvium-ingest"])],
)
def test_ingress_leads_to_the_services(mode, names):
    [ingress] = of_kind(render(readme_values() | {"mode": mode}), "Ingress")
    paths = [path for rule in ingress["spec"]["rules"] for path in rule["http"]["paths"]]
    assert [path["backend"]["service"]["name"] for path in paths] == names


def test_pod_monitor_scrapes_with_tls_in_the_job_of_the_alerts():
    values = {"enabled": True, "labels": {"a": "1"}, "endpoint": {"interval": "5s"}}
    objects = render({"tls": {"enabled": True}, "podMonitor": values})
    [monitor] = of_kind(objects, "PodMonitor")
    [node] = of_kind(objects, "StatefulSet")
    assert monitor["metadata"]["labels"]["a"] == "1"
    assert template(node)["metadata"]["labels"][monitor["spec"]["jobLabel"]] == "alluvium"

    [endpoint] = monitor["spec"]["podMetricsEndpoints"]
    assert endpoint.items() >= {"port": "http", "scheme": "https", "interval": "5s"}.items()
    assert endpoint["tlsConfig"]["ca"]["secret"] == {"name": "alluvium-tls", "key": "ca.crt"}


def test_network_policy_can_be_restricted_or_removed():
    assert not of_kind(render({"networkPolicy": {"enabled": False}}), "NetworkPolicy")

    client = {"ipBlock": {"cidr": "10.0.0.0/8"}}
    [policy] = of_kind(render({"networkPolicy": {"clients": [client]}}), "NetworkPolicy")
    clients, _ = policy["spec"]["ingress"]
    assert clients["from"] == [client, {"podSelector": policy["spec"]["podSelector"]}]


def test_notes_state_the_mode():
    command = ["helm", "install", "a", CHART, "--dry-run=client", "--set=image.repository=a"]
    assert "single; one node without replication" in subprocess.check_output(command, text=True)


def test_null_url_means_none():
    assert render({"backup": {"url": None}, "objectStore": {"url": None}}) == render({})


@pytest.mark.parametrize("spill", ["1535MiB", "1535Mi", "1600 mb", 3 * 2**29 - 1])
def test_spill_limit_below_the_scratch_size_is_accepted(spill):
    query = {"scratchSize": "1.5Gi", "settings": {"query_spill_bytes": spill}}
    assert render({"mode": "cluster", "query": query})
