"""The work of an operator: backups, tiering and shard moves."""

import dataclasses
import json
import shutil
import time

from harness.dev_cluster import ERROR_PATTERN
from harness.netns_cluster import TOKEN
from harness.server import Server
from soak.workload import TIERED, Client, Workload, run_command


@dataclasses.dataclass
class Backup:
    id: str
    # The rows of each fleet that a query had counted before the backup began.
    min_rows: dict


class Backups(Workload):
    """Makes incremental backups to S3, and keeps the last two."""

    def __init__(self, cluster, args, s3, fleets):
        super().__init__(cluster, args)
        self.pause_s = min(60 if args.erase_every else 180, args.seconds / 4)
        self.url = s3.url("backups")
        self.fleets = fleets
        self.latest = None

    def step(self):
        # A backup fails if faults keep it from making progress for a minute.
        while self.try_backup() and not self.stopped.wait(1):
            pass

    def finish(self):
        # A short run has time for only two or three backups, so it cannot require a majority.
        complete = self.counts["complete"]
        assert complete > 0 and self.counts["failed"] <= max(complete - 1, 2), (
            f"see backups.log: {self.counts}"
        )

    def try_backup(self):
        """Returns the error output if the backup fails."""
        min_rows = dict(self.fleets.row_counts)
        result = run_command(self.cluster, "backup", "--to", self.url, "--keep", 2, check=False)
        with open(self.cluster.log("backups"), "a") as log:
            log.write(result.stderr)
        if result.returncode != 0:
            assert not self.args.erase_every, f"a backup failed: {result.stderr}"
            self.counts["failed"] += 1
            return result.stderr

        self.latest = Backup(result.stdout.strip(), min_rows)
        self.counts["complete"] += 1
        return None

    def verify_latest(self, workloads):
        """Restores the latest backup, and checks the rows of the fleets and of `workloads`."""
        directory = self.cluster.directory / "restored"
        source = ["--from", self.url, "--backup", self.latest.id]
        run_command(self.cluster, "restore", *source, "--data-dir", directory)

        # The copy must not notify the webhook of the cluster.
        target = "--alert-target=soak=webhook:http://127.0.0.1:1"
        server = Server(directory, target, "--admin-token", TOKEN, binary=self.cluster.binary)
        try:
            client = Client([], [server.url])
            self.fleets.verify_backup(client, self.latest.min_rows)
            for workload in workloads:
                workload.verify(client)
        finally:
            server.kill()

        assert not [line for line in server.output if ERROR_PATTERN.search(line)], server.output
        shutil.rmtree(directory)
        self.counts["restored"] += 1


class Tiering(Workload):
    """Lets `tier_after` follow the simulated time.

    Each day moves to the object store soon after it has ended, while its late rows still arrive.
    """

    pause_s = 20

    def step(self):
        [(newest_s,)] = self.client.sql(TIERED, "SELECT to_unixtime(max(time)) FROM phone")
        hours = max(24, int(time.time() - newest_s) // 3600)
        self.client.sql(TIERED, f"ALTER DATABASE {TIERED} SET tier_after = '{hours}h'")

    def finish(self):
        files = self.client.sql(TIERED, "SELECT rows FROM system.files WHERE tier = 'object_store'")
        assert files, "no file was tiered; increase --minutes"
        self.counts.update(files=len(files), rows=sum(rows for (rows,) in files))


class Moves(Workload):
    """Requests a move of a random shard to the storage node that lacks it."""

    def __init__(self, cluster, args):
        super().__init__(cluster, args)
        self.pause_s = min(240, args.seconds / 4)

    def step(self):
        shard = self.rng.choice(self.cluster.status()["shards"])
        nodes = [n for n in self.cluster.nodes_with_role("storage") if n not in shard["placed"]]
        request = json.dumps({"shard": shard["shard"], "to": self.rng.choice(nodes)})
        response = self.cluster.request("query-1", "/cluster/v1/move", request)
        assert not response or response[0] in (202, 400, 409, 503), response

    def finish(self):
        query = "SELECT kind, count(*) FROM system.moves WHERE state = 'done' GROUP BY 1"
        self.counts.update(dict(self.client.sql("default", query)))
        assert self.counts["split"] and self.counts["move"], f"too few completed: {self.counts}"
