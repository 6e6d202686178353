"""Checks the example alert rules in k8s/alerts.yaml with promtool and the metrics reference."""

import re
import shutil
import subprocess

import pytest
import yaml

from harness import ROOT

RULES = ROOT / "k8s" / "alerts.yaml"
RULE_TESTS = ROOT / "k8s" / "alerts-test.yaml"

needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="needs promtool (Debian's package prometheus)"
)


def rules():
    groups = yaml.safe_load(RULES.read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def promtool(*arguments):
    result = subprocess.run(["promtool", *arguments], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.slow
@needs_promtool
def test_rules_are_valid():
    promtool("check", "rules", RULES)


@pytest.mark.slow
@needs_promtool
def test_rules_pass_their_unit_tests():
    promtool("test", "rules", RULE_TESTS)


def test_every_rule_fires_in_a_unit_test():
    tested = set(re.findall(r'alertname="(\w+)"', RULE_TESTS.read_text()))
    assert tested == {rule["alert"] for rule in rules()}


def test_rules_use_only_documented_metrics():
    reference = (ROOT / "docs" / "reference" / "metrics.md").read_text()
    documented = set(re.findall(r"^\| `(\w+)` \|", reference, re.MULTILINE))
    used = {name for rule in rules() for name in re.findall(r"\balluvium_\w+", rule["expr"])}
    assert used
    assert not used - documented, f"not in metrics.md: {sorted(used - documented)}"
