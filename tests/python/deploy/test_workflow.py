"""Static checks of a release: the GitHub workflow, the package scripts and the dependencies."""

import re
import shutil
import subprocess
import tomllib

import pytest

from harness import ROOT

WORKFLOW = ROOT / ".github/workflows/ci.yaml"


def run_linter(program, *arguments):
    if not shutil.which(program):
        pytest.skip(f"needs {program} (from conda-forge)")
    subprocess.check_call([program, *arguments], cwd=ROOT)


def test_workflow_uses_the_workspace_rust_version():
    package = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
    assert set(re.findall(r"rust:([\d.]+)", WORKFLOW.read_text())) == {package["rust-version"]}


@pytest.mark.slow
def test_workflow_passes_actionlint():
    run_linter("actionlint", WORKFLOW)


@pytest.mark.slow
def test_package_scripts_pass_shellcheck():
    run_linter("shellcheck", *ROOT.glob("alluvium/packaging/debian/p*"))


@pytest.mark.slow
def test_dependencies_comply_with_the_policy():
    run_linter("cargo-deny", "--locked", "-L", "error", "check", "licenses", "bans", "sources")
