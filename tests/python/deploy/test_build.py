"""Tests that all Cargo commands share one build of each dependency."""

import json
import subprocess

from harness import ROOT


def cargo(*arguments):
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=ROOT, text=True)


def dependencies(*selection, edges="normal,dev"):
    """Returns the third-party libraries that a selection links, each with its features."""
    options = [f"--edges={edges},no-proc-macro", "--prefix=none", "--format={p} {f}"]
    tree = cargo("tree", *selection, *options)
    lines = (line.removesuffix(" (*)").strip() for line in tree.splitlines())
    return {line for line in lines if line and str(ROOT) not in line}


def test_no_crate_builds_a_dependency_with_features_of_its_own():
    shared = dependencies("--workspace")
    members = json.loads(cargo("metadata", "--no-deps", "--format-version=1"))["packages"]

    for name in (member["name"] for member in members):
        own = dependencies("--package", name) - shared
        assert not own, f"testing {name} rebuilds {own}; add the feature to workspace-hack"
    assert not dependencies(edges="normal") - shared, "cargo run rebuilds dependencies"


def test_portable_fallbacks_rebuild_no_dependency():
    shared = dependencies("--workspace")
    for name in ("storage", "server"):
        assert dependencies("--package", name, "--features=portable") <= shared


def test_cargo_test_covers_every_product_crate():
    metadata = json.loads(cargo("metadata", "--no-deps", "--format-version=1"))
    covered = metadata["workspace_default_members"]
    others = {crate["name"] for crate in metadata["packages"] if crate["id"] not in covered}
    assert others == {"bench", "test-support", "workspace-hack"}
