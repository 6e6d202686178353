"""Renders the chart in k8s/chart, and finds the parts of the resulting objects."""

import functools
import json
import re
import shutil
import subprocess

import pytest
import yaml

from harness import ROOT

K8S = ROOT / "k8s"
CHART = K8S / "chart"
IMAGE = {"image": {"repository": "registry.example/alluvium"}}
SEPARATE_PODS = {"mode": "cluster", "ingest": {"enabled": True}, "query": {"enabled": True}}
WORKLOADS = ("StatefulSet", "Deployment")

needs_helm = pytest.mark.skipif(
    not shutil.which("helm"), reason="needs helm (conda-forge's package kubernetes-helm)"
)


class RenderError(Exception):
    """Helm refused the values."""


def readme_values():
    """Returns the union of the README's examples, which is a cluster with every feature."""
    blocks = re.findall(r"^```yaml\n(.*?)^```", (K8S / "README.md").read_text(), re.M | re.S)
    return yaml.safe_load("".join(blocks))


def render(values, release="alluvium", namespace="alluvium"):
    """Returns the objects of a release. Callers share them and must not modify them."""
    return _render(json.dumps(IMAGE | values), release, namespace)


@functools.cache
def _render(values, release, namespace):
    command = ["helm", "template", release, CHART, f"--namespace={namespace}", "--values=-"]
    result = subprocess.run(command, input=values, capture_output=True, text=True)
    if result.returncode != 0:
        raise RenderError(result.stderr)
    return list(yaml.safe_load_all(result.stdout))


def of_kind(objects, *kinds):
    return [o for o in objects if o["kind"] in kinds]


def template(workload):
    """Returns the pod template of a workload or CronJob. A pod is its own template."""
    return workload["spec"].get("jobTemplate", workload)["spec"].get("template", workload)


def container(workload):
    [only] = template(workload)["spec"]["containers"]
    return only


def environment(workload, fields, secrets):
    """Resolves a container's variables as the kubelet does.

    `fields` maps the paths of the downward API to values, and `secrets` maps names to contents.
    """
    values = {}
    for source in container(workload).get("envFrom", []):
        values |= secrets[source["secretRef"]["name"]]
    for variable in container(workload).get("env", []):
        match variable.get("valueFrom"):
            case {"fieldRef": {"fieldPath": path}}:
                value = fields[path]
            case {"secretKeyRef": {"name": name, "key": key}}:
                value = secrets[name][key]
            case _:
                value = re.sub(r"\$\((\w+)\)", lambda name: values[name[1]], variable["value"])
        values[variable["name"]] = value
    return values


def pod_fields(name, address, zone):
    """Returns the `fields` of `environment`."""
    return {
        "metadata.name": name,
        "status.podIP": address,
        "metadata.labels['topology.kubernetes.io/zone']": zone,
    }
