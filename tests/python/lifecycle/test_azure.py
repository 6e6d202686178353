"""The tier, backups and exports in Azure Blob Storage, which Azurite emulates."""

import random
import shutil
import socket
import subprocess
import time

import pyarrow.dataset
import pyarrow.fs
import pytest

from harness import wait_until
from harness.ports import free_ports
from harness.server import Server

ACCOUNT, KEY = "fleet", "c2VjcmV0"
OLD_S = int(time.time()) - 30 * 86_400
TOTALS = "SELECT count(*) AS n, sum(v) AS v, sum(length(text)) AS text FROM m"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("azurite-blob"), reason="needs Azurite (npm's azurite)"),
]


@pytest.fixture
def azure(tmp_path, monkeypatch):
    """Starts Azurite with the container `data`, and yields pyarrow's client for it."""
    [port] = free_ports(1)
    monkeypatch.setenv("AZURITE_ACCOUNTS", f"{ACCOUNT}:{KEY}")
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT)
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", KEY)
    monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"http://127.0.0.1:{port}/{ACCOUNT}")
    flags = ["--silent", "--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck"]
    process = subprocess.Popen(["azurite-blob", "--blobPort", str(port), *flags], cwd=tmp_path)

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        wait_until("Azurite listens", is_listening)
        filesystem = pyarrow.fs.AzureFileSystem(
            ACCOUNT,
            account_key=KEY,
            blob_storage_authority=f"127.0.0.1:{port}",
            dfs_storage_authority=f"127.0.0.1:{port}",
            blob_storage_scheme="http",
            dfs_storage_scheme="http",
        )
        filesystem.create_dir("data")
        yield filesystem
    finally:
        process.kill()
        process.wait()


def list_parquet(azure, prefix):
    selector = pyarrow.fs.FileSelector(f"data/{prefix}", recursive=True, allow_not_found=True)
    return [info.path for info in azure.get_file_info(selector) if info.path.endswith(".parquet")]


def succeed(server, *arguments):
    result = server.run(*arguments)
    assert result.returncode == 0, result.stderr


def test_old_days_backups_and_exports_live_in_azure(tmp_path, azure):
    rng = random.Random(0)
    server = Server(tmp_path / "data", "--object-store", "az://data/history")
    try:
        # The file of this day is uploaded in several blocks.
        lines = "\n".join(
            f'm,device_id=d v={n / 4},text="{rng.randbytes(10_000).hex()}" {OLD_S * 1_000 + n}'
            for n in range(1_000)
        )
        assert server.request("/write", lines, db="d", precision="ms")[0] == 204
        server.sql("ALTER DATABASE d SET tier_after = '7d'")
        server.sql("COMPACT", db="d")
        [file] = server.sql("SELECT tier, bytes FROM system.files")
        assert file["tier"] == "object_store" and file["bytes"] > 8 << 20
        server.kill()
        server.start()
        expected = [{"n": 1_000, "v": 124_875.0, "text": 20_000_000}]
        assert server.sql(TOTALS, db="d") == expected

        for _ in range(2):
            succeed(server, "backup", "--url", server.url, "--to", "az://data/backups", "--keep", 1)
            succeed(server, "export", "--url", server.url, "--db", "d", "--to", "az://data/lake")
        succeed(server, "backup", "--to", "az://data/backups", "--verify")
        exported = pyarrow.dataset.dataset(list_parquet(azure, "lake"), filesystem=azure)
        assert sorted(exported.to_table()["v"].to_pylist()) == [n / 4 for n in range(1_000)]

        [replaced] = list_parquet(azure, "history")
        server.sql(f"DELETE FROM m WHERE time = to_timestamp({OLD_S})", db="d")
        server.sql("COMPACT", db="d")
        assert server.sql("SELECT count(*) AS n FROM m", db="d") == [{"n": 999}]
        wait_until("the old object is gone", lambda: replaced not in list_parquet(azure, "history"))
    finally:
        server.kill()

    store = ["--object-store", "az://data/history"]
    succeed(
        server, "restore", "--from", "az://data/backups", "--data-dir", tmp_path / "new", *store
    )
    restored = Server(tmp_path / "new", *store)
    try:
        assert restored.sql(TOTALS, db="d") == expected
    finally:
        restored.kill()
