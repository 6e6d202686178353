"""The work of an operator: backups, tiering, shard moves and new storage nodes."""

import dataclasses
import json
import shutil
import time

from harness.dev_cluster import ERROR_PATTERN
from harness.netns_cluster import TOKEN
from harness.server import Server
from soak.resources import list_files
from soak.workload import DEADLINE_S, TIERED, Client, Workload, poll, run_command


@dataclasses.dataclass
class Backup:
    id: str
    # The rows of each fleet that a query had counted before the backup began.
    min_rows: dict


class Backups(Workload):
    """Makes incremental backups to S3, and keeps the last three."""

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
        result = run_command(self.cluster, "backup", "--to", self.url, "--keep", 3, check=False)
        with open(self.cluster.log("backups"), "a") as log:
            log.write(result.stderr)
        if result.returncode != 0:
            assert not self.args.erase_every, f"a backup failed: {result.stderr}"
            self.counts["failed"] += 1
            return result.stderr

        self.latest = Backup(result.stdout.strip(), min_rows)
        self.counts["complete"] += 1
        return None

    def verify_restore(self, backup, checks):
        """Restores a backup, checks the rows of the fleets, and calls `checks` with a client."""
        directory = self.cluster.directory / "restored"
        source = ["--from", self.url, "--backup", backup.id]
        run_command(self.cluster, "restore", *source, "--data-dir", directory)

        # The copy must not notify the webhook of the cluster.
        target = "--alert-target=soak=webhook:http://127.0.0.1:1"
        server = Server(directory, target, "--admin-token", TOKEN, binary=self.cluster.binary)
        try:
            client = Client([server.url], [server.url])
            self.fleets.verify_backup(client, backup.min_rows)
            for check in checks:
                check(client)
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
    """Requests a move of a random shard to a storage node that lacks it."""

    def __init__(self, cluster, args):
        super().__init__(cluster, args)
        self.pause_s = min(240, args.seconds / 4)

    def step(self):
        shard = self.rng.choice(self.cluster.status()["shards"])
        nodes = [n for n in self.cluster.nodes_with_role("storage") if n not in shard["placed"]]
        if not nodes:
            return
        request = json.dumps({"shard": shard["shard"], "to": self.rng.choice(nodes)})
        response = self.cluster.request("query-1", "/cluster/v1/move", request)
        assert not response or response[0] in (202, 400, 409, 503), response

    def finish(self):
        query = "SELECT kind, count(*) FROM system.moves WHERE state = 'done' GROUP BY 1"
        self.counts.update(dict(self.client.sql("default", query)))
        assert self.counts["split"] and self.counts["move"], f"too few completed: {self.counts}"


class Growth(Workload):
    """Adds storage nodes during the faults, one after each sixth of the run."""

    def __init__(self, cluster, args, new_nodes):
        super().__init__(cluster, args)
        self.pause_s = args.seconds / 6
        self.waiting = list(new_nodes)

    def step(self):
        if not self.waiting:
            return
        node = self.waiting.pop(0)
        self.counts["shards before the last join"] = len(self.list_widths())
        self.cluster.start_node(node)
        self.cluster.request_until(lambda r: r[0] == 200, node, "/ready", timeout_s=DEADLINE_S)

        # The faults now include it. Other threads may be iterating over the old list.
        self.cluster.nodes = [*self.cluster.nodes, node]
        self.counts["joined nodes"] += 1

    def finish(self):
        assert not self.waiting, f"{self.waiting} did not join; increase --minutes"
        poll("the shards have followed the nodes", self.find_missing_growth)
        self.cluster.wait_until_settled()

        added = len(self.list_widths()) - self.counts["shards before the last join"]
        self.counts["shards added since"] = added
        self.require("shards added since")

    def list_widths(self):
        """Returns each shard's share of all hashes."""
        ranges = self.client.sql("default", "SELECT hash_start, hash_end FROM system.shards")
        return [(int(end) - int(start)) / 2**64 for start, end in ranges]

    def find_missing_growth(self):
        nodes = self.cluster.nodes_with_role("storage")
        too_wide = [width for width in self.list_widths() if width > 1 / len(nodes)]
        holders = {node for shard in self.cluster.status()["shards"] for node in shard["replicas"]}
        empty = [node for node in nodes if node not in holders or not self.has_parquet(node)]
        self.counts["nodes with data"] = len(nodes) - len(empty)
        return (too_wide or empty) and f"shards with the shares {too_wide}; empty nodes: {empty}"

    def has_parquet(self, node):
        return any(path.endswith(".parquet") for path in list_files(self.cluster.directory / node))
