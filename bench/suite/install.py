"""Provides what the cases need: a release build of alluvium, and Python packages."""

import hashlib
import importlib.metadata
import os
import re
import shutil
import sys

from harness import ROOT
from suite.context import TARGET
from suite.process import BenchmarkError, run
from suite.progress import step

TOOLS = TARGET / "compare/tools"
PACKAGES = [
    "confluent-kafka",
    "duckdb",
    "psycopg",
    "psycopg-binary",
    "pyarrow",
    "typing-extensions",
]


def install_once(directory, remedy, install):
    """Calls `install` on the empty `directory`, unless an earlier call has completed."""
    if (directory / "complete").exists():
        return
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    try:
        with step(f"installing {directory.name}"):
            install()
    except BenchmarkError as error:
        raise BenchmarkError(f"could not install {directory.name}: {error}\n{remedy}") from None
    (directory / "complete").touch()


def provide_alluvium():
    """Returns the release binary. It is built under `cargo run`, or if it is missing."""
    binary = TARGET / "release/alluvium"
    if "CARGO" in os.environ or not binary.exists():
        # Build scripts watch the variables that `cargo run` sets, and would all run again.
        inherited = ("CARGO_PKG_", "CARGO_MANIFEST_")
        environment = {k: v for k, v in os.environ.items() if not k.startswith(inherited)}
        build = [os.environ.get("CARGO", "cargo"), "build", "--release", "--package", "alluvium"]
        with step("building alluvium in release mode; the first build takes long"):
            run(*build, "--target-dir", TARGET, cwd=ROOT, env=environment)
    return binary


def is_installed(package, version):
    try:
        return importlib.metadata.version(package) == version
    except importlib.metadata.PackageNotFoundError:
        return False


def provide_packages():
    """Restarts this program in a virtual environment, unless it has the tests' `PACKAGES`."""
    requirements = (ROOT / "tests/python/requirements.txt").read_text()
    # Each match has a requirement with its hashes, its name and its version.
    pins = [
        re.search(rf"^({package})==(\S+)(?:.*\\\n)*.*\n", requirements, re.MULTILINE)
        for package in PACKAGES
    ]
    if all(is_installed(*pin.groups()) for pin in pins):
        return

    text = "".join(pin[0] for pin in pins)
    digest = hashlib.sha256(text.encode()).hexdigest()[:8]
    directory = TOOLS / f"packages-{digest}-{sys.implementation.cache_tag}"
    python = directory / "bin/python"
    if sys.executable == str(python):
        raise BenchmarkError(f"incomplete installation in {directory}: delete it")

    def install():
        run(sys.executable, "-m", "venv", directory)
        (directory / "requirements.txt").write_text(text)
        pip = [python, "-m", "pip", "install", "--only-binary=:all:", "--require-hashes"]
        run(*pip, "--requirement", directory / "requirements.txt")

    install_once(directory, "Python needs venv, from the Debian package python3-venv.", install)
    os.execv(python, [python, *sys.orig_argv[1:]])
