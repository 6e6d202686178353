"""Helpers that the tests share. `conftest.py` has the fixtures that are built from them.

The environment variable ALLUVIUM names the binary under test. The benchmarks in `bench/suite`
import this module, `dev_cluster`, `ports` and `remote_write`, which use only the standard library.
"""

import os
import pathlib
import time

ROOT = pathlib.Path(__file__).resolve().parents[3]
BINARY = os.environ.get("ALLUVIUM", "target/debug/alluvium")
# An emulated server needs longer.
TIMEOUT_S = int(os.environ.get("TEST_TIMEOUT_S", 60))


def wait_until(description, condition, timeout_s=TIMEOUT_S):
    """Polls until `condition()` is true. `description` appears in the timeout message."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.02)
