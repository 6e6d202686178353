"""Installs the peers below the target directory, with the ordinary client of each registry.

Debian packages are unpacked, not installed, so no service starts. An installation is reused by
later runs; delete its directory to get a newer Debian version.
"""

import functools
import os
import shutil
import sys

from suite.install import install_once
from suite.process import BenchmarkError, run
from suite.progress import step

QUESTDB_VERSION = "9.3.4"
CHDB_VERSION = "26.11.1"
# Debian 13. Its build of VictoriaMetrics also runs on Debian 12.
NEWER_DEBIAN = "trixie"
DEBIAN_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
MAVEN_COPY = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy"


def select_release(release, directory):
    """Returns the options with which apt-get sees only `release`, on this system's mirror.

    The package lists go to `directory`, so those of the system do not change.
    """
    mirrors = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()
    if not mirrors:
        raise BenchmarkError("apt-get has no package list of Debian")

    (directory / "lists/partial").mkdir(parents=True)
    sources = directory / "sources.list"
    sources.write_text(f"deb [signed-by={DEBIAN_KEYRING}] {mirrors[0]} {release} main\n")
    settings = {
        "Dir::Etc::SourceList": sources,
        "Dir::Etc::SourceParts": "-",
        "Dir::State::Lists": directory / "lists",
        "Dir::State::Status": os.devnull,
        "Dir::Cache": directory,
    }
    return [f"--option={name}={value}" for name, value in settings.items()]


def unpack_debian(package, program, tools, release=None):
    """Returns the path of `program` from a Debian package, and the version of the package.

    The package is that of this system's release, unless `release` is given.
    """
    directory = tools / (f"{package}-{release}" if release else package)

    def install():
        apt = ["apt-get", *(select_release(release, directory / "apt") if release else [])]
        try:
            run(*apt, "download", package, cwd=directory)
        except BenchmarkError:
            run(*apt, "update")
            run(*apt, "download", package, cwd=directory)
        shutil.rmtree(directory / "apt", ignore_errors=True)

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
    remedy = "Install Java 25 and Maven, or micromamba, or omit questdb from --peers."
    if shutil.which("micromamba") or (directory / "complete").exists():
        prefix = directory / "prefix"
        create = ["micromamba", "create", "--yes", "--prefix", prefix, "--override-channels"]
        packages = ["--channel", "conda-forge", "openjdk=25", "maven"]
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


def install_clickhouse(tools):
    """Returns the directory of the Python package `chdb`, which is ClickHouse, and its version."""
    directory = tools / f"chdb-{CHDB_VERSION}"

    def install():
        # Of its dependencies, PyArrow is already installed, and pandas is only for data frames.
        pip = [sys.executable, "-m", "pip", "install", "--only-binary=:all:", "--no-deps"]
        run(*pip, "--target", directory, f"chdb-core=={CHDB_VERSION}")

    install_once(directory, "Check pip's settings, or omit clickhouse from --peers.", install)
    return directory, CHDB_VERSION


install_victoriametrics = functools.partial(unpack_debian, "victoria-metrics", "victoria-metrics")

# Each function takes the directory of all installations, and returns a program and its version.
PEERS = {
    "questdb": install_questdb,
    "clickhouse": install_clickhouse,
    "victoriametrics": install_victoriametrics,
    "newer-victoriametrics": functools.partial(install_victoriametrics, release=NEWER_DEBIAN),
    "influxdb": functools.partial(unpack_debian, "influxdb", "influxd"),
}
