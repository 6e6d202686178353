#!/usr/bin/env python3
"""Removes the debug artifacts that ./check no longer uses. Cargo never deletes any.

Run it after ./check has passed, so that the commands below compile nothing and only name their
artifacts. Whatever was built in the last day stays, because it may belong to ./check --full or to
another branch.
"""

import json
import os
import pathlib
import re
import shutil
import subprocess
import time

COMMANDS = [
    "clippy --workspace --all-targets -- --deny warnings",
    "clippy --manifest-path tests/dst/Cargo.toml --workspace --all-targets -- --deny warnings",
    "clippy --manifest-path tests/fuzz/Cargo.toml --workspace --all-targets -- --deny warnings",
    "test --no-run",
    "build --package alluvium --package bench",
    "test --manifest-path tests/dst/Cargo.toml --no-run --test seeds",
]
KEEP_SECONDS = 24 * 3600
# Cargo puts this hash into the name of each file and directory of a build unit.
UNIT_HASH = re.compile(r"-([0-9a-f]{16})\b")


def used_hashes():
    """Returns the hashes of the build units of COMMANDS."""
    hashes = set()
    for command in COMMANDS:
        name, *options = command.split()
        arguments = ["cargo", name, "--locked", "--quiet", "--message-format=json", *options]
        for line in subprocess.check_output(arguments, text=True).splitlines():
            message = json.loads(line)
            for path in [*message.get("filenames", []), message.get("out_dir", "")]:
                hashes.update(UNIT_HASH.findall(path))

            # Cargo names a binary by its hard link, which has no hash.
            if executable := message.get("executable"):
                for path in (pathlib.Path(executable).parent / "deps").glob("*"):
                    if path.samefile(executable):
                        hashes.update(UNIT_HASH.findall(path.name))
    return hashes


def main():
    debug = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", "target")) / "debug"
    used = used_hashes()
    cutoff = time.time() - KEEP_SECONDS

    # The names in `incremental` have no unit hash. Each build of a crate touches its directory.
    stale = [
        path
        for folder in ("deps", "build", ".fingerprint", "incremental")
        for path in (debug / folder).glob("*")
        if used.isdisjoint(UNIT_HASH.findall(path.name)) and path.stat().st_mtime < cutoff
    ]
    for path in stale:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    print(f"removed {len(stale)} stale files and directories from {debug}")


if __name__ == "__main__":
    main()
