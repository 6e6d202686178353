"""A real cluster to which everything happens at once, while its shards are moved and split: no answer is wrong, and afterwards it is whole."""

import collections
import contextlib
import itertools
import json
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

import loop_disk
from dev_cluster import PATIENCE_S, PROGRAM
from hosted_cluster import hosted, of_role
from network import CUT, Link
from witness import chance, rounds

# One storage node more than a shard has replicas: so there is one to move to.
NODES = ["storage-1", "storage-2", "storage-3", "storage-4", "ingest-1", "ingest-2", "query-1", "query-2"]
BAD_LINKS = [CUT, CUT, Link(lost=0.3), Link(delay_s=0.3), Link(doubled=0.3, jitter_s=1)]
DAY_S = 86_400
CLOCKS_S = [0, 3, -3, 2 * DAY_S, -2 * DAY_S, 400 * DAY_S, -400 * DAY_S]
FAULTS_A_ROUND = 12
# The devices of the witness fill no more.
MAX_SHARDS = 8
# A node that has handed over is given nothing for so long: a move to it waits.
RESTS_S = 60
# Of a table that is made meanwhile.
DEVICES = 20


class Nemesis:
    """Makes faults, which last until `mend`, and asks for changes without waiting for them."""

    def __init__(self, cluster, disks, rng, pool):
        self.cluster, self.disks, self.rng, self.pool = cluster, disks, rng, pool
        self.hanging, self.asked, self.made = set(), [], collections.Counter()
        self.shards = len(cluster.status()["shards"])
        self.schema_changes = []

    def strike(self):
        faults = [self.spoil_links, self.cut_in_two, self.heal, self.kill, self.hang, self.revive, self.revive, self.set_clock]
        changes = [self.move, self.move, self.split, self.drain, self.hand_over, self.flush, self.change_schema, self.change_schema]
        step = self.rng.choice(faults + changes)
        self.made[step.__name__] += 1
        print(step.__name__, step() or "")

    def mend(self):
        self.heal()
        while self.revive():
            pass
        for what, answer in self.asked:
            answer = answer.result()
            # What cannot be done now is refused, or is to be asked again.
            assert answer is None or answer[0] in (200, 202, 204, 400, 409, 503), f"{what}: {answer}"
        self.asked.clear()

    def lose_disk(self):
        """The node comes back empty."""
        node = self.rng.choice(self.cluster.of_role("storage"))
        self.cluster.kill(node)
        for path in (self.cluster.folder / node).iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        self.made["lose_disk"] += 1
        print("lose_disk", node)

    def spoil_links(self):
        share = self.rng.uniform(0.05, 0.3)
        self.cluster.network.links = {pair: self.rng.choice(BAD_LINKS) for pair in itertools.permutations(NODES, 2) if self.rng.random() < share}

    def cut_in_two(self):
        few = self.rng.sample(NODES, self.rng.randint(1, 4))
        self.cluster.partition(few, [node for node in NODES if node not in few])
        return few

    def heal(self):
        self.cluster.heal()

    def victim(self):
        """A storage node more often than another."""
        running = [node for node in NODES if node in self.cluster.processes] or [None]
        return self.rng.choice(running + 2 * [node for node in self.cluster.of_role("storage") if node in running])

    def kill(self):
        if node := self.victim():
            self.cluster.kill(node)
            self.hanging.discard(node)
            if node in self.disks and self.rng.random() < 0.7:
                self.disks[node].lose_power()
        return node

    def hang(self):
        if node := self.victim():
            self.cluster.processes[node].send_signal(signal.SIGSTOP)
            self.hanging.add(node)
        return node

    def revive(self):
        node = self.rng.choice([node for node in NODES if node in self.hanging or node not in self.cluster.processes] or [None])
        if node in self.hanging:
            self.cluster.processes[node].send_signal(signal.SIGCONT)
            self.hanging.remove(node)
        elif node:
            self.cluster.start_node(node)
        return node

    def set_clock(self):
        node, off_s = self.rng.choice(NODES), self.rng.choice(CLOCKS_S)
        self.cluster.set_clock(node, off_s)
        return node, off_s

    def ask(self, role, path, body):
        what = (self.rng.choice(self.cluster.of_role(role)), path, body if isinstance(body, str) else json.dumps(body))
        self.asked.append((what, self.pool.submit(self.cluster.ask, *what, 10)))
        return what

    def move(self):
        return self.ask("query", "/cluster/v1/move", {"shard": self.rng.randrange(self.shards), "to": self.rng.choice(self.cluster.of_role("storage"))})

    def split(self):
        return self.ask("query", "/cluster/v1/split", {"shard": self.rng.randrange(self.shards)}) if self.shards < MAX_SHARDS else self.move()

    def drain(self):
        return self.ask("query", "/cluster/v1/drain", {"node": self.rng.choice(self.cluster.of_role("storage")), "stop": self.rng.random() < 0.5})

    def hand_over(self):
        return self.ask("storage", "/cluster/v1/hand_over", {"timeout_ms": 2_000})

    def change_schema(self):
        table, nodes = f"t{len(self.schema_changes)}", [self.rng.choice(self.cluster.of_role(role)) for role in ("ingest", "ingest", "query")]
        self.schema_changes.append(self.pool.submit(make_table, self.cluster, table, *nodes, is_dropped=self.rng.random() < 0.5))
        return table

    def flush(self):
        return self.ask("query", "/sql", self.rng.choice(["FLUSH", "COMPACT"]))


def make_table(cluster, table, first, second, asked, is_dropped):
    """Makes a table, gives it another column and perhaps drops it. Gives its name and what is known of it afterwards, if anything."""
    def is_answered(expected, *request):
        # The same is not sent twice: what was not answered may still happen.
        answer = cluster.ask(*request, 20)
        assert answer is None or answer[0] in (expected, 503), f"{request}: {answer}"
        return answer is not None and answer[0] == expected

    for node, field in [(first, "a"), (second, "b")]:
        if not is_answered(204, node, "/write?db=default", "".join(f"{table},device_id=d{n} {field}=1i 1\n" for n in range(DEVICES))):
            return table, None
    if not is_dropped:
        return table, "kept"
    return table, "dropped" if is_answered(200, asked, "/sql", f"DROP TABLE {table}") else None


def check_tables(cluster, known):
    for node in cluster.of_role("query"):
        there = {row["table"] for row in cluster.sql("SHOW TABLES", node)}
        assert not [table for table, state in known if state == "dropped" and table in there], node
        for table in [table for table, state in known if state == "kept"]:
            assert cluster.sql(f"SELECT count(*) AS n, sum(a + b) AS sum FROM {table}", node) == [{"n": DEVICES, "sum": 2 * DEVICES}], (node, table)


def is_whole(status):
    there = {node["name"] for node in status["nodes"] if node["answers"]}
    shards_are = all(s["leader"] and sorted(s["replicas"]) == sorted(s["placed"]) and not s.get("stopped") for s in status["shards"])
    return shards_are and there == set(NODES) and not status.get("undecided")


def settle(cluster):
    """Waits until all that was begun has ended, and no node is drained any more."""
    for node in cluster.of_role("storage"):
        cluster.until(lambda a: a[0] == 202, "query-1", "/cluster/v1/drain", json.dumps({"node": node, "stop": True}))
    running = "SELECT * FROM system.moves WHERE state = 'running'"
    cluster.until(lambda a: a == (200, "[]"), "query-1", "/sql?format=json", running, patience_s=RESTS_S + 2 * PATIENCE_S)
    return cluster.status(once=is_whole)


@pytest.fixture
def disks(tmp_path):
    """By storage node: one that can lose its power, where this machine has such."""
    made = {}
    with contextlib.suppress(loop_disk.Unable):
        for node in of_role("storage", NODES):
            made[node] = loop_disk.LoopDisk(tmp_path / node, "ext4", 8 << 30)
    yield made
    for disk in made.values():
        disk.close()


@pytest.mark.parametrize("replicas", [3, 1])
def test_no_answer_is_wrong_whatever_happens_together_and_all_that_was_begun_ends(tmp_path, disks, replicas):
    rng = chance()
    with hosted(tmp_path, NODES, replicas=replicas) as cluster, ThreadPoolExecutor(FAULTS_A_ROUND) as pool:
        cluster.start()
        nemesis = Nemesis(cluster, disks, rng, pool)
        with cluster.witness(rng) as witness:
            witness.wait()
            for number in rounds(2):
                # One disk at a time is all that three replicas bear.
                if replicas == 3 and number % 4 == 1:
                    settle(cluster)
                    nemesis.lose_disk()
                for _ in range(FAULTS_A_ROUND):
                    nemesis.strike()
                    # How long it is until the next: nothing need happen meanwhile that could be waited for.
                    witness.ended.wait(rng.choice([0.02, 0.2, 2]) * rng.random())
                nemesis.mend()
                print(f"all went on after {witness.wait():.1f} s")
                nemesis.shards = len(cluster.status()["shards"])
            tables = [change.result() for change in nemesis.schema_changes]
            settle(cluster)
            witness.wait()
        check_tables(cluster, tables)
        print(dict(nemesis.made), collections.Counter(state for _, state in tables), cluster.sql("SELECT kind, state, count(*) AS n FROM system.moves GROUP BY 1, 2"))
        assert not cluster.trouble()
    for node in cluster.of_role("storage"):
        doctor = subprocess.run([PROGRAM, "doctor", tmp_path / node], capture_output=True, text=True, timeout=PATIENCE_S)
        assert doctor.returncode == 0, doctor.stdout + doctor.stderr
