"""A real file system in a file, which can lose its power.

A process that is killed leaves files that it has not synced in the page cache, for the next one. Here the file system is shut down
without writing anything more, as xfstests do it (`godown`), and mounted again: it replays its journal, and what was not synced is gone.
What had reached the device stays, whole: torn sectors and a device's own cache are for `storage/src/disk/faulty.rs`.
"""

import fcntl
import os
import shutil
import struct
import subprocess

PATIENCE_S = 60
# The same numbers for ext4 and XFS: EXT4_IOC_SHUTDOWN, XFS_IOC_GOINGDOWN, and their flag NOLOGFLUSH.
SHUT_DOWN, WRITE_NOTHING = 0x8004587D, 2
# ext4 without the favours that it does to programs which forget a sync.
OPTIONS = {"ext4": "loop,data=writeback,noauto_da_alloc", "xfs": "loop"}


class Unable(Exception):
    """There can be no such disk here."""


def run(*command):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=PATIENCE_S)
    if done.returncode != 0:
        raise OSError(f"{command[0]}: {done.stderr.strip()}")


class LoopDisk:
    """Mounted at `path` until it is closed. Its file lies beside that, and takes only the room that is written."""

    def __init__(self, path, file_system, size):
        self.path, self.image, self.options = path, path.with_name(f"{path.name}.{file_system}"), OPTIONS[file_system]
        if shutil.which(f"mkfs.{file_system}") is None:
            raise Unable(f"there is no mkfs.{file_system}")
        path.mkdir(parents=True)
        with open(self.image, "wb") as image:
            image.truncate(size)
        run(f"mkfs.{file_system}", "-q", self.image)
        try:
            self._mount()
        except OSError as error:
            self.image.unlink()
            raise Unable(f"no loop devices here: {error}") from error

    def _mount(self):
        run("mount", "--options", self.options, self.image, self.path)

    def lose_power(self):
        """For a disk whose processes have ended."""
        unsynced = self.path / "unsynced"
        unsynced.write_text("never synced")
        folder = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(folder, SHUT_DOWN, struct.pack("I", WRITE_NOTHING))
        finally:
            os.close(folder)
        run("umount", self.path)
        self._mount()
        assert not unsynced.exists() or unsynced.read_bytes() != b"never synced", "this disk loses nothing"
        unsynced.unlink(missing_ok=True)

    def close(self):
        run("umount", "--lazy", self.path)
        self.image.unlink()
