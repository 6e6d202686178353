"""One-line requests of devices with their own tokens, against a shared token and under attack.

The devices share their connections, as behind a proxy, so consecutive requests have different
tokens. In the attack, one device and one client with forged tokens each send as fast as the node
responds, on 32 connections. The issuer has the default quotas.

    own_to_shared       the rate with a token per device to that with a shared token
    attacked_to_quiet   the rate during the attack to that without
    first_requests      the rate while every token is new to the node
"""

import contextlib
import os
import re
import secrets
import statistics
import subprocess

from suite.context import BENCH, Case
from suite.fleet import TABLES, simulate, split_lines, write_lines
from suite.node import start_node
from suite.options import number
from suite.process import BenchmarkError, expect, run
from suite.progress import step
from suite.timing import paired_ratios, take_turns

SHAPE = {"lines_per_request": 1, "connections": 64}
ATTACK_CONNECTIONS = 32
ATTACK_LINES = 200_000
SIDES = ("shared", "own", "attacked")


def generate_key(node, directory, name):
    path = directory / name
    files = ["--private-key", path, "--public-key", path.with_suffix(".pub")]
    run(node.program, "issuer", "keygen", "--algorithm", "EdDSA", *files)
    return path


def read_counter(node, name):
    metrics = node.request("GET", "/metrics")[1].decode()
    return int(re.search(rf"^alluvium_{name}_total (\d+)", metrics, re.M)[1])


@contextlib.contextmanager
def attack(node, attackers):
    """Sends each file of `attackers` with the tokens of its key, until the block ends."""
    failures = read_counter(node, "auth_failures")
    node.sql("DELETE FROM flood")

    def check_started():
        if read_counter(node, "auth_failures") == failures or not node.count("flood"):
            raise BenchmarkError("the attackers have not started")

    with contextlib.ExitStack() as cleanup:
        processes = []
        for path, key in attackers.items():
            command = [BENCH, "load", path, "--address", node.address, "--issuer-key", key]
            command += ["--lines=1", f"--connections={ATTACK_CONNECTIONS}"]
            process = cleanup.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            cleanup.callback(process.kill)
            processes.append(process)
        node.retry("the attack", check_started)
        yield
        expect("the exit codes of the attackers", [p.poll() for p in processes], [None, None])


def measure(context):
    arguments, directory = context.arguments, context.directory
    per_turn = arguments.rows // (len(SIDES) * arguments.rounds)
    counts = [arguments.devices] * 2 + [per_turn] * (len(SIDES) * arguments.rounds)
    with step("generating lines"):
        path = simulate(context.build.binary, directory / "lines", arguments.devices, sum(counts))
        parts = iter(split_lines(path, counts))
        flood = write_lines(directory / "flood", ["flood,device_id=f v=1"] * ATTACK_LINES)
        victims = (f"flood,device_id=d{n % 1000} v=1" for n in range(ATTACK_LINES))
        forged = write_lines(directory / "forged", victims)

    admin = secrets.token_hex(16)
    with step("sending requests"), start_node(context, f"--admin-token={admin}") as node:
        node.headers["Authorization"] = f"Bearer {admin}"
        key = generate_key(node, directory, "issuer")
        attackers = {flood: key, forged: generate_key(node, directory, "forger")}
        server = ["--url", node.url, "--db=bench", "--token", admin]
        issuer = ["--tables=phone,watch,flood", "--public-key", key.with_suffix(".pub")]
        run(node.program, "issuer", "create", "bench", *issuer, *server)
        shared = run(node.program, "token", "create", "all", "--permissions=write", *server).strip()

        # This creates the tables with all their fields.
        run(node.program, "simulate", "--points=0", "--issuer=bench", "--issuer-key", key, *server)
        node.write("flood,device_id=f v=1")
        node.load(next(parts), "--token", shared)
        first = node.load(next(parts), "--issuer-key", key, **SHAPE)
        os.sync()

        def load(side, _):
            flags = ["--token", shared] if side == "shared" else ["--issuer-key", key]
            with attack(node, attackers) if side == "attacked" else contextlib.nullcontext():
                return node.load(next(parts), *flags, **SHAPE)["seconds"], None

        seconds = take_turns(SIDES, load, arguments.rounds)
        expect("the stored rows", node.count(*TABLES), sum(counts))
        node.check("the forged rows", "SELECT min(device_id) AS d FROM flood", {"d": "f"})
        rejections = ("auth_failures", "device_quota_rejections")
        counters = {name: read_counter(node, name) for name in rejections}

    rates = {side: round(per_turn / statistics.median(seconds[side])) for side in SIDES}
    return {
        "requests_per_s": rates | {"first_requests": round(first["rows"] / first["seconds"])},
        "own_to_shared": statistics.median(paired_ratios(seconds["shared"], seconds["own"])),
        "attacked_to_quiet": statistics.median(paired_ratios(seconds["own"], seconds["attacked"])),
        **counters,
    }


CASE = Case(
    __doc__,
    measure,
    [
        number("--rows", "lines of all three sides together", 1_500_000),
        number("--devices", "simulated devices", 10_000, minimum=2),
        number("--rounds", "turns of each side", 10),
    ],
)
