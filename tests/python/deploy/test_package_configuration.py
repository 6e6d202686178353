"""Tests the configuration file of the packages without building them."""

import runpy
import tomllib

from harness import BINARY, ROOT

PACKAGING = ROOT / "alluvium/packaging"


def test_configuration_has_no_value_of_the_build_machine(monkeypatch):
    monkeypatch.syspath_prepend(PACKAGING)
    text = runpy.run_path(str(PACKAGING / "build.py"))["render_configuration"]([BINARY])

    assert tomllib.loads(text) == {"data_dir": "/var/lib/alluvium"}
    for line in ['node_id = "node-1"', "shards = 4", 'memory_bytes = "4GiB"']:
        assert f"Example:\n# {line}\n" in text
