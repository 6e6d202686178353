"""Installs the peers below the target directory, with the ordinary client of each registry.

Debian packages are unpacked, not installed, so no service starts. An installation is reused by
later runs; delete its directory to get a newer Debian version.
"""

import os
import shutil

from suite.install import install_once
from suite.process import BenchmarkError, run
from suite.progress import step

QUESTDB_VERSION = "9.3.4"
MAVEN_COPY = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy"


def unpack_debian(tools, package, program):
    """Returns the path of `program` from a Debian package, and the version of the package."""
    directory = tools / package

    def install():
        try:
            run("apt-get", "download", package, cwd=directory)
        except BenchmarkError:
            run("apt-get", "update")
            run("apt-get", "download", package, cwd=directory)
        [archive] = directory.glob("*.deb")
        run("dpkg-deb", "--extract", archive, directory)
        (directory / "version").write_text(run("dpkg-deb", "--field", archive, "Version"))
        archive.unlink()

    install_once(directory, "Run `apt-get update` as root, or omit it from --peers.", install)
    return directory / "usr/bin" / program, (directory / "version").read_text().strip()


def provide_java(tools):
    """Makes sure that `java` and `mvn` are on the PATH."""
    if shutil.which("java") and shutil.which("mvn"):
        return
    directory = tools / "java"
    remedy = "Install Java 17 or newer and Maven, or micromamba, or omit questdb from --peers."
    if shutil.which("micromamba") or (directory / "complete").exists():
        prefix = directory / "prefix"
        create = ["micromamba", "create", "--yes", "--prefix", prefix, "--override-channels"]
        packages = ["--channel", "conda-forge", "openjdk=21", "maven"]
        install_once(directory, remedy, lambda: run(*create, *packages))
        os.environ["PATH"] = f"{prefix / 'bin'}:{os.environ['PATH']}"
        os.environ.pop("JAVA_HOME", None)
    elif os.geteuid() == 0 and shutil.which("apt-get"):
        # Debian's Java does not run from an unpacked package. These packages contain no service.
        with step("installing the Debian packages default-jre-headless and maven"):
            run("apt-get", "update")
            install = ["apt-get", "install", "--yes", "--no-install-recommends"]
            environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
            run(*install, "default-jre-headless", "maven", env=environment)
    else:
        raise BenchmarkError(f"QuestDB needs `java` and `mvn` on the PATH. {remedy}")


def install_questdb(tools):
    """Returns the path of QuestDB's jar, which has no dependencies, and its version."""
    provide_java(tools)
    directory = tools / f"questdb-{QUESTDB_VERSION}"

    def install():
        repository = directory / "repository"
        options = [
            f"-Dartifact=org.questdb:questdb:{QUESTDB_VERSION}",
            f"-DoutputDirectory={directory}",
            f"-Dmaven.repo.local={repository}",
        ]
        run("mvn", "--batch-mode", "--quiet", MAVEN_COPY, *options, cwd=directory)
        shutil.rmtree(repository)

    install_once(directory, "Check Maven's settings, or omit questdb from --peers.", install)
    return directory / f"questdb-{QUESTDB_VERSION}.jar", QUESTDB_VERSION


# Each function takes the directory of all installations, and returns a program and its version.
PEERS = {
    "questdb": install_questdb,
    "victoriametrics": lambda tools: unpack_debian(tools, "victoria-metrics", "victoria-metrics"),
    "influxdb": lambda tools: unpack_debian(tools, "influxdb", "influxd"),
}
