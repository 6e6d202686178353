"""Tests of the chart and the manifests in k8s/. No Kubernetes cluster is needed.

The manifests are rendered, validated against the Kubernetes schemas, and checked for mistakes that
the schemas cannot detect. test_k8s_control_plane.py applies them to a real API server.
"""

import pathlib
import re
import subprocess
import tomllib

import kubernetes_validate
import pytest
import yaml

from harness import BINARY
from harness.helm import (
    K8S,
    SEPARATE_PODS,
    WORKLOADS,
    container,
    environment,
    needs_helm,
    of_kind,
    pod_fields,
    readme_values,
    render,
    template,
)

pytestmark = [pytest.mark.slow, needs_helm]

MODES = ["single", "cluster"]
VERSIONS = ["1.31", "1.34"]
PLACEMENT = {"nodeSelector": {"pool": "db"}, "tolerations": [{"key": "db", "operator": "Exists"}]}
# The options that the README's examples omit.
OTHER_OPTIONS = {
    "mode": "cluster",
    "image": {"repository": "alluvium", "tag": "1", "pullSecrets": ["registry"]},
    "extraEnv": [{"name": "AWS_REGION", "value": "eu-west-1"}],
    "volume": {"size": "1Ti", "storageClassName": "local"},
    "service": {"type": "LoadBalancer", "annotations": {"a": "1"}},
    "serviceAccount": {"annotations": {"b": "2"}},
    "podAnnotations": {"c": "3"},
    "storage": PLACEMENT | {"replicas": 6},
    "backup": PLACEMENT | {"url": "file:///backups", "claimName": "backups"},
}
VARIANTS = {
    "single": {},
    "cluster": {"mode": "cluster"},
    "cluster-ports": {"mode": "cluster", "mqtt": {"enabled": True}, "postgres": {"enabled": True}},
    "cluster-ingest": readme_values() | {"query": {"enabled": False}},
    "single-readme": readme_values() | {"mode": "single"},
    "cluster-readme": readme_values(),
    "cluster-other": OTHER_OPTIONS,
}
# Secrets that the administrator creates; the chart does not (see k8s/README.md).
EXTERNAL_SECRETS = {
    "alluvium": {"admin-token", "cluster-secret"},
    "alluvium-tls": {"tls.crt", "tls.key", "ca.crt"},
    "alluvium-rpc-tls": {"tls.crt", "tls.key", "ca.crt"},
    "alluvium-s3": {"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"},
}


@pytest.fixture(params=VARIANTS)
def objects(request):
    return render(VARIANTS[request.param])


def select_workloads(selector, objects):
    """Returns the workloads whose pods match `selector`."""
    return [
        w
        for w in of_kind(objects, *WORKLOADS)
        if selector.items() <= template(w)["metadata"]["labels"].items()
    ]


@pytest.mark.parametrize("version", VERSIONS)
def test_every_object_is_valid(objects, version):
    for obj in objects:
        kubernetes_validate.validate(obj, version, strict=True)


def test_every_object_is_in_the_namespace(objects):
    for obj in objects:
        assert obj["kind"] == "PriorityClass" or obj["metadata"]["namespace"] == "alluvium"


def test_release_owns_no_secret_and_no_data(objects):
    """Helm can change or delete only the objects of the release."""
    assert not of_kind(objects, "Secret", "Namespace", "PersistentVolumeClaim")
    [storage] = of_kind(objects, "StatefulSet")
    assert set(storage["spec"]["persistentVolumeClaimRetentionPolicy"].values()) == {"Retain"}


def test_network_policy_opens_every_port_except_rpc(objects):
    [policy] = of_kind(objects, "NetworkPolicy")
    [public] = [rule for rule in policy["spec"]["ingress"] if "from" not in rule]
    ports = {p["name"] for w in of_kind(objects, *WORKLOADS) for p in container(w)["ports"]}
    assert {port["port"] for port in public["ports"]} == ports - {"rpc"}


def test_selectors_match_their_pods(objects):
    for workload in of_kind(objects, *WORKLOADS):
        assert workload in select_workloads(workload["spec"]["selector"]["matchLabels"], objects)
        for constraint in template(workload)["spec"].get("topologySpreadConstraints", []):
            assert select_workloads(constraint["labelSelector"]["matchLabels"], objects) == [
                workload
            ]
    for service in of_kind(objects, "Service"):
        [workload] = select_workloads(service["spec"]["selector"], objects)
        names = {port["name"] for port in container(workload)["ports"]}
        assert {port["targetPort"] for port in service["spec"]["ports"]} <= names
    for budget in of_kind(objects, "PodDisruptionBudget"):
        [workload] = select_workloads(budget["spec"]["selector"]["matchLabels"], objects)
        # With a single pod, the budget would block draining a machine forever.
        min_replicas = [
            h["spec"]["minReplicas"]
            for h in of_kind(objects, "HorizontalPodAutoscaler")
            if h["spec"]["scaleTargetRef"]["name"] == workload["metadata"]["name"]
        ]
        assert workload["spec"].get("replicas", *min_replicas) > budget["spec"]["maxUnavailable"]
    for policy in of_kind(objects, "NetworkPolicy"):
        assert len(select_workloads(policy["spec"]["podSelector"]["matchLabels"], objects)) == len(
            of_kind(objects, *WORKLOADS)
        )


@pytest.mark.parametrize("separate", [[], ["ingest"], ["query"], ["ingest", "query"]])
def test_services_select_the_storage_pods_unless_their_role_has_its_own(separate):
    objects = render({"mode": "cluster"} | {role: {"enabled": True} for role in separate})
    assert len(of_kind(objects, *WORKLOADS)) == 1 + len(separate)
    services = {service["metadata"]["name"]: service for service in of_kind(objects, "Service")}
    for role in ["ingest", "query"]:
        [workload] = select_workloads(services[f"alluvium-{role}"]["spec"]["selector"], objects)
        assert workload["kind"] == ("Deployment" if role in separate else "StatefulSet")
        assert role in effective_settings(workload)["roles"]


def test_references_between_objects_resolve(objects):
    services = {s["metadata"]["name"]: s for s in of_kind(objects, "Service")}
    workloads = {w["metadata"]["name"] for w in of_kind(objects, *WORKLOADS)}
    accounts = {a["metadata"]["name"] for a in of_kind(objects, "ServiceAccount")}
    priorities = {p["metadata"]["name"] for p in of_kind(objects, "PriorityClass")}
    for workload in of_kind(objects, "StatefulSet"):
        assert workload["spec"]["serviceName"] in services
    for scaler in of_kind(objects, "HorizontalPodAutoscaler"):
        assert scaler["spec"]["scaleTargetRef"]["name"] in workloads
    for workload in of_kind(objects, *WORKLOADS):
        spec, main = template(workload)["spec"], container(workload)
        assert spec["serviceAccountName"] in accounts
        assert spec.get("priorityClassName") in priorities | {None}
        volumes = {v["name"]: v for v in spec["volumes"]}
        claims = {c["metadata"]["name"] for c in workload["spec"].get("volumeClaimTemplates", [])}
        for mount in main["volumeMounts"]:
            assert mount["name"] in volumes.keys() | claims
        for volume in volumes.values():
            assert "secret" not in volume or volume["secret"]["secretName"] in EXTERNAL_SECRETS
        for variable in main["env"]:
            secret_ref = variable.get("valueFrom", {}).get("secretKeyRef")
            assert not secret_ref or secret_ref["key"] in EXTERNAL_SECRETS[secret_ref["name"]]
        names = {port["name"] for port in main["ports"]}
        for probe in ["startupProbe", "readinessProbe", "livenessProbe"]:
            assert main[probe]["httpGet"]["port"] in names


def test_pods_are_locked_down(objects):
    for workload in of_kind(objects, "CronJob", *WORKLOADS):
        spec, main = template(workload)["spec"], container(workload)
        assert spec["securityContext"]["runAsNonRoot"] and not spec["automountServiceAccountToken"]
        assert (
            main["securityContext"]["readOnlyRootFilesystem"]
            and not main["securityContext"]["allowPrivilegeEscalation"]
        )
        assert main["securityContext"]["capabilities"] == {"drop": ["ALL"]}
        resources = main["resources"]
        assert (
            resources["limits"]["memory"] == resources["requests"]["memory"]
            and "cpu" not in resources["limits"]
        )


def test_unready_pods_are_not_restarted(objects):
    for workload in of_kind(objects, *WORKLOADS):
        main = container(workload)
        assert main["readinessProbe"]["httpGet"]["path"] == "/ready"
        assert main["startupProbe"]["httpGet"]["path"] == "/health"
        assert main["livenessProbe"]["httpGet"]["path"] == "/health"
    # A storage node fails /health while it replays its logs, but not while it catches up.
    for storage in select_workloads({"app.kubernetes.io/component": "storage"}, objects):
        probe = container(storage)["startupProbe"]
        assert probe["periodSeconds"] * probe["failureThreshold"] >= 3600


@pytest.mark.parametrize("zone", ["eu-1a", ""])
def test_storage_nodes_take_their_zone_from_the_pod_label(zone):
    """The downward API yields an empty value if the pod does not have the label."""
    [storage] = of_kind(render({"mode": "cluster"}), "StatefulSet")
    assert effective_settings(storage, zone).get("zone", "") == zone


def effective_settings(workload, zone=""):
    """Returns the effective settings of the workload's pods, as validated by the binary."""
    secrets = {name: dict.fromkeys(keys, "secret") for name, keys in EXTERNAL_SECRETS.items()}
    variables = environment(workload, pod_fields("n", "10.0.0.1", zone), secrets)
    output = subprocess.check_output([BINARY, "config", "show"], env=variables, text=True)
    # The binary would ignore a misspelled variable.
    for name in variables.keys() - {"ALLUVIUM_URL", "ALLUVIUM_TOKEN", "ALLUVIUM_CA_FILE"}:
        if name.startswith("ALLUVIUM_") and variables[name]:
            assert re.search(rf"environment {name}\b", output), name
    return tomllib.loads(output)


def test_settings_are_accepted_and_fit_the_pods(objects):
    secret_files = {f"/etc/alluvium/secrets/{key}" for key in EXTERNAL_SECRETS["alluvium"]}
    secret_files |= {
        f"/etc/alluvium/{mount}/{key}"
        for mount in ["tls", "rpc-tls"]
        for key in EXTERNAL_SECRETS["alluvium-tls"]
    }
    for workload in of_kind(objects, *WORKLOADS):
        main, effective = container(workload), effective_settings(workload)
        ports = {port["name"]: port["containerPort"] for port in main["ports"]}
        assert effective["listen"].endswith(f":{ports['http']}")
        if effective.get("bootstrap_expect"):
            # With half of the pods or fewer, an initial partition could bootstrap two clusters.
            assert 2 * int(effective["bootstrap_expect"]) > workload["spec"]["replicas"]
        if "rpc" in ports:
            assert effective["rpc_listen"].endswith(f":{ports['rpc']}") and effective[
                "rpc_advertise"
            ].endswith(f":{ports['rpc']}")
            assert effective["rpc_advertise"].startswith("10.0.0.1:"), (
                "DNS caches keep old addresses"
            )
            host, port = effective["join"].split(":")
            [service] = [s for s in of_kind(objects, "Service") if s["metadata"]["name"] == host]
            assert (
                int(port) in {p["port"] for p in service["spec"]["ports"]}
                and service["spec"]["publishNotReadyAddresses"]
            )
        mounts = [mount["mountPath"] for mount in main["volumeMounts"]]
        for name, value in effective.items():
            if isinstance(value, str) and value.startswith("/etc/alluvium/"):
                assert value in secret_files and any(value.startswith(mount) for mount in mounts), (
                    f"{name} = {value}"
                )
        assert any(effective["data_dir"].startswith(mount) for mount in mounts)
        # The default follows the memory limit of the pod.
        assert "ALLUVIUM_MEMORY_BYTES" not in {variable["name"] for variable in main["env"]}
        for volume in template(workload)["spec"]["volumes"]:
            if "emptyDir" in volume and volume["name"] == "data":
                assert parse_size(effective["query_spill_bytes"]) < parse_size(
                    volume["emptyDir"]["sizeLimit"]
                )


def parse_size(text):
    """Parses a size such as 1Gi, 512MiB or a plain number into bytes."""
    digits = "".join(c for c in str(text) if c.isdigit())
    unit = str(text)[len(digits) :].strip().removesuffix("B").removesuffix("i")
    return int(digits) * 1024 ** ["", "K", "M", "G", "T"].index(unit)


def test_service_protocols_match_the_pods(objects):
    [storage] = of_kind(objects, "StatefulSet")
    protocol = "https" if effective_settings(storage).get("tls_cert") else "http"
    for service in of_kind(objects, "Service"):
        for port in service["spec"]["ports"]:
            assert port.get("appProtocol", protocol) == protocol, service["metadata"]["name"]


def test_commands_in_pods_reach_their_node(objects):
    for workload in of_kind(objects, *WORKLOADS):
        effective = effective_settings(workload)
        env_values = {v["name"]: v.get("value") for v in container(workload)["env"]}
        assert "ALLUVIUM_TOKEN" in env_values
        if effective.get("tls_cert"):
            port = effective["listen"].rsplit(":", 1)[1]
            assert env_values["ALLUVIUM_URL"] == f"https://localhost:{port}", workload["metadata"][
                "name"
            ]
            assert env_values["ALLUVIUM_CA_FILE"] == str(
                pathlib.Path(effective["tls_cert"]).with_name("ca.crt")
            )


def test_commands_in_pods_exist(objects):
    for workload in of_kind(objects, *WORKLOADS):
        main = container(workload)
        assert main["args"][0] == "serve"
        command = main.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command")
        if command:
            result = subprocess.run(
                [BINARY, *command[1:], "--help"], capture_output=True, text=True
            )
            assert result.returncode == 0, result.stderr


def test_pods_shut_down_within_the_grace_period(objects):
    for workload in of_kind(objects, *WORKLOADS):
        pre_stop = container(workload).get("lifecycle", {}).get("preStop", {})
        command = pre_stop.get("exec", {}).get("command")
        pre_stop_s = (
            parse_seconds(command[command.index("--timeout") + 1])
            if command
            else pre_stop.get("sleep", {}).get("seconds", 0)
        )
        # The preStop command may exceed its timeout by 5 s, and shutdown may exceed drain_timeout
        # by 3 s.
        effective = effective_settings(workload)
        shutdown_s = pre_stop_s + 5 + parse_seconds(effective["drain_timeout"]) + 3
        assert shutdown_s <= template(workload)["spec"]["terminationGracePeriodSeconds"], workload[
            "metadata"
        ]["name"]
        # Other pods serve requests meanwhile, so shutdown need not abort any query.
        assert workload["kind"] != "Deployment" or parse_seconds(
            effective["drain_timeout"]
        ) >= parse_seconds(effective["query_timeout"])


def parse_seconds(text):
    """Parses a duration such as 60s or 1m 30s into seconds."""
    return sum(
        int(count) * {"m": 60, "s": 1}[unit] for count, unit in re.findall(r"(\d+)([a-z]+)", text)
    )


@pytest.mark.parametrize("mode", MODES)
def test_readme_states_the_resource_requirements(mode):
    objects = render({"mode": mode})
    min_replicas = {
        h["spec"]["scaleTargetRef"]["name"]: h["spec"]["minReplicas"]
        for h in of_kind(objects, "HorizontalPodAutoscaler")
    }
    machines, memory, cpus = 1, 0, 0
    for workload in of_kind(objects, *WORKLOADS):
        pods = workload["spec"].get("replicas") or min_replicas[workload["metadata"]["name"]]
        requests = container(workload)["resources"]["requests"]
        memory += pods * parse_size(requests["memory"])
        cpu = str(requests["cpu"])
        cpus += pods * (int(cpu[:-1]) / 1000 if cpu.endswith("m") else int(cpu))
        anti_affinity = template(workload)["spec"].get("affinity", {}).get("podAntiAffinity", {})
        for term in anti_affinity.get("requiredDuringSchedulingIgnoredDuringExecution", []):
            assert term["topologyKey"] == "kubernetes.io/hostname" and select_workloads(
                term["labelSelector"]["matchLabels"], objects
            ) == [workload]
            machines = max(machines, pods)
    [row] = [
        line
        for line in (K8S / "README.md").read_text().splitlines()
        if line.startswith(f"| `{mode}` |")
    ]
    assert row.endswith(
        f" {machines} machine{'s' * (machines > 1)}, {memory / 1024**3:g} GiB of memory, "
        f"{cpus:g} CPUs |"
    )


def test_readme_refers_to_existing_objects_and_commands():
    """Also runs the README's in-pod commands, as far as they get without a node."""
    readme = (K8S / "README.md").read_text()
    objects = [obj for mode in MODES for obj in render(readme_values() | {"mode": mode})]
    workloads = {
        f"{w['kind'].lower()}/{w['metadata']['name']}" for w in of_kind(objects, *WORKLOADS)
    }
    assert set(re.findall(r"(?:deployment|statefulset)/[a-z-]+", readme)) <= workloads
    for key, value in re.findall(r"--selector ([^\s=]+)=([a-z]+)", readme):
        assert select_workloads({key: value}, objects), f"{key}={value}"
    assert (
        set(re.findall(r"patch secret alluvium --patch \"stringData: {([a-z-]+):", readme))
        == EXTERNAL_SECRETS["alluvium"]
    ), "the README must show how to change each secret"
    commands = re.findall(r"exec (\S+) -- alluvium ([^\n`]+)", readme)
    assert commands[0][1] == "cluster recover --accept-loss metadata"
    for pod, command in commands:
        assert {pod, f"statefulset/{pod.rpartition('-')[0]}"} & workloads, pod
        result = subprocess.run(
            [BINARY, *command.split(), "--url", "http://127.0.0.1:1"],
            capture_output=True,
            text=True,
        )
        assert result.returncode == 3, result.stderr


@pytest.mark.parametrize("version", VERSIONS)
def test_metadata_recovery_pod_uses_the_disk_of_a_storage_node(version):
    pod = yaml.safe_load((K8S / "recover-metadata.yaml").read_text())
    kubernetes_validate.validate(pod, version, strict=True)
    [storage] = of_kind(render({"mode": "cluster"}), "StatefulSet")
    [recovery], storage_container = pod["spec"]["containers"], container(storage)
    assert pod["metadata"]["namespace"] == storage["metadata"]["namespace"]
    assert pod["spec"]["securityContext"] == template(storage)["spec"]["securityContext"]
    assert (recovery["image"], recovery["securityContext"]) == (
        storage_container["image"],
        storage_container["securityContext"],
    )
    [mount], [volume] = recovery["volumeMounts"], pod["spec"]["volumes"]
    assert mount in storage_container["volumeMounts"] and mount["name"] == volume["name"]
    claim = f"{mount['name']}-{storage['metadata']['name']}-"
    assert volume["persistentVolumeClaim"]["claimName"].removeprefix(claim).isdigit()
    # The path does not exist, so expect a runtime error (1) and not a usage error.
    result = subprocess.run(
        [BINARY, *recovery["args"][:-1], "/nowhere"], capture_output=True, text=True
    )
    assert result.returncode == 1, result.stderr


def test_image_runs_as_the_same_user_as_the_pods():
    dockerfile = (K8S / "Dockerfile").read_text()
    pods = render(SEPARATE_PODS)
    users = {template(w)["spec"]["securityContext"]["runAsUser"] for w in of_kind(pods, *WORKLOADS)}
    [user] = users
    assert f"USER {user}:{user}\n" in dockerfile


@pytest.mark.parametrize("is_secure", [False, True])
def test_kafka_subscriber_gets_its_topics_and_secrets(is_secure):
    kafka = {"url": "kafka://k1,k2", "topics": ["cars=fleet.car?tags=a,b&key_tag=id"]}
    if is_secure:
        kafka |= {"url": "kafkas://me@k1", "secretName": "user", "caSecretName": "authority"}
    objects = render({"mode": "cluster", "tls": {"enabled": is_secure}, "kafka": kafka})
    [subscriber] = select_workloads({"app.kubernetes.io/component": "kafka"}, objects)
    kubernetes_validate.validate(subscriber, VERSIONS[-1], strict=True)

    main = container(subscriber)
    assert main["args"][:3] == ["subscribe", kafka["url"], f"--topic={kafka['topics'][0]}"]
    variables = {variable["name"]: variable.get("value") for variable in main["env"]}
    assert variables["ALLUVIUM_URL"].endswith("://alluvium-ingest:2558")
    assert ("ALLUVIUM_BROKER_PASSWORD" in variables) == is_secure
    [token] = [variable for variable in main["env"] if variable["name"] == "ALLUVIUM_TOKEN"]
    assert token["valueFrom"]["secretKeyRef"] == {"name": "alluvium-kafka", "key": "token"}
    assert "admin-token" not in str(subscriber)
    if is_secure:
        files = {f"{mount['mountPath']}/ca.crt" for mount in main["volumeMounts"]}
        assert files == {variables["ALLUVIUM_CA_FILE"], main["args"][-1].partition("=")[2]}
