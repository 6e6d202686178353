"""Tests of the image built by k8s/Dockerfile.

buildah runs every step of the Dockerfile except the compiler, without a daemon or a registry. Both
base images are replaced by stubs made from local files. In the build image, `cargo` produces the
binary under test. The runtime image contains the libraries that the binary loads, which are a
subset of those in the real image.
"""

import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import tomllib

import pytest

from harness import BINARY, ROOT, kubernetes_machine
from harness.server import Server

pytestmark = pytest.mark.slow

BUILD_IMAGE, RUNTIME_IMAGE = re.findall(
    r"^FROM (\S+)", (ROOT / "k8s" / "Dockerfile").read_text(), re.MULTILINE
)
# The libraries in distroless/cc-debian12, from the Debian packages libc6, libssl3, libgcc-s1,
# libgomp1 and libstdc++6.
RUNTIME_LIBRARIES = {
    "ld-linux-x86-64.so.2",
    "ld-linux-aarch64.so.1",
    "libc.so.6",
    "libm.so.6",
    "libdl.so.2",
    "librt.so.1",
    "libpthread.so.0",
    "libresolv.so.2",
    "libssl.so.3",
    "libcrypto.so.3",
    "libgcc_s.so.1",
    "libgomp.so.1",
    "libstdc++.so.6",
}
CARGO_STUB = """#!/bin/sh
set -e
test -e Cargo.lock
mkdir -p target/release
ln -sf /given target/release/alluvium
"""
# test_packages.py checks the real list of licenses.
PYTHON_STUB = """#!/bin/sh
test -e "$1" && echo "output of $1"
"""


def libraries(binary):
    return [pathlib.Path(path) for path in kubernetes_machine.libraries(binary)]


def copy_into(root, *files):
    """Copies local files to the same absolute paths under `root`."""
    for file in files:
        destination = root / file.relative_to("/")
        destination.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, destination)


def test_image_is_compiled_with_the_workspace_rust_version_on_its_runtime_debian():
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"][
        "rust-version"
    ]
    assert f"docker.io/library/rust:{version}-bookworm" == BUILD_IMAGE
    assert RUNTIME_IMAGE.startswith("gcr.io/distroless/cc-debian12")


def test_image_has_every_library_the_binary_needs():
    assert {path.name for path in libraries(BINARY)} <= RUNTIME_LIBRARIES


@pytest.mark.skipif(
    not shutil.which("buildah") or os.getuid() != 0,
    reason="needs root and buildah (Debian's package buildah)",
)
def test_image_builds_and_runs_a_node_as_non_root(tmp_path):
    buildah_command = [
        "buildah",
        "--storage-driver",
        "vfs",
        "--root",
        str(tmp_path / "images"),
        "--runroot",
        str(tmp_path / "run"),
    ]

    def buildah(*arguments):
        # TMPDIR keeps the Dockerfile's cache mounts private to this test.
        result = subprocess.run(
            [*buildah_command, *map(str, arguments)],
            cwd=ROOT,
            env=os.environ | {"TMPDIR": str(tmp_path)},
            capture_output=True,
            text=True,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout.strip()

    def create_stub_image(name, root):
        container = buildah("from", "scratch")
        buildah("copy", container, root, "/")
        buildah("config", "--env", "PATH=/usr/local/cargo/bin:/usr/bin:/bin", container)
        buildah("commit", "--rm", container, name)

    for tool in [
        pathlib.Path("/bin/sh"),
        *(pathlib.Path(shutil.which(name)) for name in ["mkdir", "ln", "cp"]),
    ]:
        copy_into(tmp_path / "compiler", tool, *libraries(tool))
    stubs = tmp_path / "compiler/usr/local/cargo/bin"
    stubs.mkdir(parents=True)
    for name, script in [("cargo", CARGO_STUB), ("python3", PYTHON_STUB)]:
        (stubs / name).write_text(script)
        (stubs / name).chmod(0o755)
    copy_into(tmp_path / "base", *libraries(BINARY))
    try:
        create_stub_image(BUILD_IMAGE, tmp_path / "compiler")
        create_stub_image(RUNTIME_IMAGE, tmp_path / "base")
        volume = f"{pathlib.Path(BINARY).resolve()}:/given:ro"
        buildah(
            "bud",
            "--isolation",
            "chroot",
            "--pull-never",
            "--volume",
            volume,
            "--file",
            "k8s/Dockerfile",
            "--tag",
            "alluvium",
            ".",
        )
        settings = json.loads(buildah("inspect", "--type", "image", "alluvium"))["OCIv1"]["config"]
        assert settings["Cmd"] == ["serve"]

        container = buildah("from", "--pull-never", "alluvium")
        binary = tmp_path / "alluvium"
        command = [
            *buildah_command,
            "run",
            "--isolation",
            "chroot",
            container,
            "--",
            *settings["Entrypoint"],
        ]
        binary.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        binary.chmod(0o755)
        # A relative path, so the data goes to the image's working directory.
        server = Server("data", binary=binary)
        try:
            assert server.request("/ready")[0] == 200
            assert server.request("/write", "m,device_id=a v=1 1")[0] == 204
        finally:
            server.stop()
        root = pathlib.Path(buildah("mount", container))
        assert "Apache License" in (root / "usr/share/doc/alluvium/copyright").read_text()
        licenses = root / "usr/share/doc/alluvium/THIRD-PARTY-LICENSES.txt"
        assert licenses.read_text() == "output of alluvium/packaging/licenses.py\n"
        data = root / "var/lib/alluvium/data"
        assert (data.stat().st_uid, data.stat().st_gid) == (65532, 65532)
    finally:
        buildah("rm", "--all")
        buildah("rmi", "--all", "--force")
