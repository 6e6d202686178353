"""Tests backups and the tier after a lifecycle rule has archived their objects."""

import pytest

from harness import wait_until
from harness.archiving_store import ArchivingStore
from harness.server import Server
from lifecycle.test_tier import SUMS, metric, node, readings, sums, write
from lifecycle.test_tier_faults import LOST, health, is_healthy, move, run

REMEDY = "remove the lifecycle rule"


@pytest.fixture
def store(request, monkeypatch):
    with ArchivingStore(getattr(request, "param", "s3")) as store:
        for name, value in store.env.items():
            monkeypatch.setenv(name, value)
        yield store


def back_up(server, store, *flags):
    return run("backup", "--url", server.url, "--to", f"{store.url}/backups", *flags)


@pytest.mark.parametrize("store", ["s3", "az"], indirect=True)
def test_backup_fails_while_a_file_that_it_reuses_is_archived(server, store, tmp_path):
    rows = readings(10) | readings(11)
    write(server, "d", rows)
    assert back_up(server, store).returncode == 0
    key = store.data_files("backups/")[-1]
    store.set_archived([key], True)

    restore = ("restore", "--from", f"{store.url}/backups", "--data-dir", tmp_path / "restored")
    for failed in back_up(server, store), back_up(server, store, "--verify"), run(*restore):
        assert failed.returncode != 0
        assert f"archived object {store.url}/{key}" in failed.stderr and REMEDY in failed.stderr
    states = server.sql("SELECT state FROM system.backups ORDER BY started_at")
    assert states == [{"state": "complete"}, {"state": "failed"}]
    assert sum(key.endswith(".json.gz") for key in store.objects) == 1

    store.set_archived([key], False)
    assert back_up(server, store).returncode == run(*restore).returncode == 0
    restored = Server(tmp_path / "restored")
    try:
        assert restored.sql(SUMS, db="d") == sums(rows)
    finally:
        restored.kill()


def test_backup_needs_no_permission_to_read(server, store):
    store.may_read = False
    write(server, "d", readings(10))
    for _ in range(2):
        result = back_up(server, store)
        assert result.returncode == 0, result.stderr


@pytest.mark.slow
def test_status_reports_archived_objects_of_the_tier_until_they_are_back(store, tmp_path):
    with node(tmp_path, f"{store.url}/cold") as server:
        # Days that are far apart are not merged, so there are more objects than one audit probes.
        days = [readings(10 + 40 * n, per_device=1) for n in range(12)]
        rows = move(server, {key: v for day in days for key, v in day.items()})
        keys = store.data_files("cold/")
        assert len(keys) > 20
        archived = [keys[5], keys[-1]]
        store.set_archived(archived, True)

        wait_until("both are reported", lambda: metric(server, LOST) == 2)
        reported = [lost["object"] for lost in health(server)["lost_objects"]]
        assert reported == [f"{store.url}/{key}" for key in archived]
        status = run("cluster", "status", "--url", server.url)
        assert status.returncode == 1 and "the object is archived" in status.stderr
        assert REMEDY in status.stderr and "DELETE" not in status.stderr

        server.kill()
        doctor = run("doctor", server.data_dir)
        assert doctor.returncode == 1 and doctor.stdout.count(REMEDY) == 2, doctor
        server.start()
        code, _, body = server.request("/sql", SUMS, db="d")
        assert code == 500 and REMEDY in body.decode()
        backup = back_up(server, store)
        assert backup.returncode != 0 and REMEDY in backup.stderr

        store.set_archived(archived, False)
        assert server.sql(SUMS, db="d") == sums(rows)
        wait_until("the report ends", lambda: is_healthy(server))
