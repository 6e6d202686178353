"""A minimal replacement for `kubectl kustomize`.

It supports only the features that k8s/ uses: resources, namespace, config maps generated from
files, and JSON patches. Any other key in a kustomization.yaml is an error, so nothing is silently
ignored on a machine without kubectl.
"""

import copy
import hashlib
import pathlib
import shutil
import subprocess

import yaml

SUPPORTED_KEYS = {"apiVersion", "kind", "namespace", "resources", "configMapGenerator", "patches"}
CLUSTER_WIDE = {"Namespace", "PriorityClass"}


def render(directory):
    """Returns the objects of an overlay, rendered by kubectl if it is installed."""
    if shutil.which("kubectl"):
        rendered = subprocess.run(
            ["kubectl", "kustomize", str(directory)], check=True, capture_output=True, text=True
        ).stdout
        return [document for document in yaml.safe_load_all(rendered) if document]
    return render_builtin(directory)


def render_builtin(directory):
    objects, config_maps = _build(pathlib.Path(directory))
    names = {}
    for name, data in config_maps.items():
        suffix = hashlib.sha256(repr(sorted(data.items())).encode()).hexdigest()[:10]
        names[name] = f"{name}-{suffix}"
        metadata = {"name": names[name], "namespace": _namespace(directory)}
        objects.append(
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
        )
    for obj in objects:
        for volume in obj.get("spec", {}).get("template", {}).get("spec", {}).get("volumes", []):
            if "configMap" in volume:
                volume["configMap"]["name"] = names[volume["configMap"]["name"]]
    return objects


def _namespace(directory):
    return yaml.safe_load((pathlib.Path(directory) / "kustomization.yaml").read_text()).get(
        "namespace"
    )


def _build(directory):
    kustomization = yaml.safe_load((directory / "kustomization.yaml").read_text())
    unknown = set(kustomization) - SUPPORTED_KEYS
    assert not unknown, (
        f"{directory}/kustomization.yaml uses {unknown}, which this renderer does not support"
    )
    objects, config_maps = [], {}
    for resource in kustomization.get("resources", []):
        path = directory / resource
        if path.is_dir():
            base_objects, base_maps = _build(path.resolve())
            objects += base_objects
            config_maps.update(base_maps)
        else:
            objects += [document for document in yaml.safe_load_all(path.read_text()) if document]
    for generator in kustomization.get("configMapGenerator", []):
        replaces = generator.get("behavior") == "replace"
        assert replaces == (generator["name"] in config_maps), (
            f"{directory}: config map {generator['name']} is defined twice or has "
            "nothing to replace"
        )
        config_maps[generator["name"]] = {
            name: (directory / name).read_text() for name in generator["files"]
        }
    if "namespace" in kustomization:
        for obj in objects:
            if obj["kind"] not in CLUSTER_WIDE:
                obj["metadata"]["namespace"] = kustomization["namespace"]
    for patch in kustomization.get("patches", []):
        target = patch["target"]
        matches = [
            o
            for o in objects
            if o["kind"] == target["kind"] and o["metadata"]["name"] == target["name"]
        ]
        assert len(matches) == 1, (
            f"{directory}: the patch for {target} matches {len(matches)} objects"
        )
        for operation in yaml.safe_load((directory / patch["path"]).read_text()):
            _apply_add(matches[0], operation)
    return objects, config_maps


def _apply_add(document, operation):
    assert operation["op"] == "add", (
        f"this renderer supports only the add operation, not {operation['op']}"
    )
    *path, last = operation["path"].strip("/").split("/")
    parent = document
    for name in path:
        parent = parent[int(name)] if isinstance(parent, list) else parent[name]
    value = copy.deepcopy(operation["value"])
    if isinstance(parent, list):
        assert last == "-", "this renderer only appends to lists"
        parent.append(value)
    else:
        parent[last] = value
