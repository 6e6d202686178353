"""A real file system on a loop device, with simulated power loss.

Killing a process leaves its unsynced writes in the page cache, where the next process can read
them. To lose them, this module shuts the file system down without further writes, like `godown` in
xfstests, and remounts it. The file system replays its journal, and unsynced data is lost. Data that
had reached the device stays intact: torn sectors and volatile device caches are covered by
`storage/src/fs/fault_injection.rs`.
"""

import fcntl
import os
import shutil
import struct
import subprocess

TIMEOUT_S = 60
# EXT4_IOC_SHUTDOWN and XFS_IOC_GOINGDOWN have the same value, as do their NOLOGFLUSH flags.
IOC_SHUTDOWN, NOLOGFLUSH = 0x8004587D, 2
# Disable the ext4 safeguards that protect applications which omit an fsync.
MOUNT_OPTIONS = {"ext4": "loop,data=writeback,noauto_da_alloc", "xfs": "loop"}


class UnsupportedError(Exception):
    """This machine cannot create the loop disk."""


def run(*command):
    result = subprocess.run(
        list(map(str, command)), capture_output=True, text=True, timeout=TIMEOUT_S
    )
    if result.returncode != 0:
        raise OSError(f"{command[0]}: {result.stderr.strip()}")


class LoopDisk:
    """A file system mounted at `path` until it is closed, backed by a sparse file next to it."""

    def __init__(self, path, file_system, size):
        self.path, self.image, self.options = (
            path,
            path.with_name(f"{path.name}.{file_system}"),
            MOUNT_OPTIONS[file_system],
        )
        if shutil.which(f"mkfs.{file_system}") is None:
            raise UnsupportedError(f"mkfs.{file_system} is not installed")
        path.mkdir(parents=True)
        with open(self.image, "wb") as image:
            image.truncate(size)
        run(f"mkfs.{file_system}", "-q", self.image)
        try:
            self._mount()
        except OSError as error:
            self.image.unlink()
            raise UnsupportedError(f"loop devices are unavailable: {error}") from error

    def _mount(self):
        run("mount", "--options", self.options, self.image, self.path)

    def lose_power(self):
        """Discards all unsynced writes. Every process that uses the disk must have exited."""
        unsynced = self.path / "unsynced"
        unsynced.write_text("never synced")
        directory_fd = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(directory_fd, IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
        finally:
            os.close(directory_fd)
        run("umount", self.path)
        self._mount()
        assert not unsynced.exists() or unsynced.read_bytes() != b"never synced", (
            "unsynced data survived the power loss"
        )
        unsynced.unlink(missing_ok=True)

    def close(self):
        run("umount", "--lazy", self.path)
        self.image.unlink()
