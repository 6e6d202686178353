"""A throwaway copy of this machine that runs systemd, for tests that install packages.

The root is an overlay whose changes stay in memory. The container has its own processes, network,
devices and cgroup, and starts none of the machine's services.
"""

import os
import pathlib
import subprocess
import tempfile

import pytest

from harness import TIMEOUT_S, wait_until

ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
NAMESPACES = ["--mount", "--pid", "--net", "--ipc", "--uts", "--cgroup"]
BOOT_SCRIPT = """
mount -t tmpfs tmpfs "$1"
cd "$1"
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
cd root
mount -t proc proc proc
mount -o bind,ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
cp --archive /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/ptmx dev
mount -o bind,ro "$2" mnt
pivot_root . .
umount --lazy .
cd /

# Container images forbid packages to start services and to install man pages.
rm --force /usr/sbin/policy-rc.d /etc/dpkg/dpkg.cfg.d/*
rm --recursive --force /etc/fstab /etc/systemd/system/* /lib/systemd/system/*.wants \\
    /lib/systemd/system-generators
# Without a machine ID, systemd would enable all services, as on a first boot.
systemd-id128 new >/etc/machine-id
mkdir /etc/systemd/system/basic.target.wants
ln --symbolic /lib/systemd/system/systemd-journald.service /etc/systemd/system/basic.target.wants
container=test exec setpriv --bounding-set=-sys_module,-sys_time /lib/systemd/systemd \\
    --unit=basic.target
"""


def create_cgroup():
    """Returns a new child of this process's cgroup, or skips the test."""
    mounts = subprocess.getoutput("findmnt --noheadings --types cgroup2 --output TARGET").split()
    if not mounts or not os.access(mounts[0], os.W_OK):
        pytest.skip("needs a writable cgroup2 file system")
    own = pathlib.Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
    return tempfile.mkdtemp(prefix="alluvium-test-", dir=mounts[0] + own)


class SystemdContainer:
    """A container that has the directory `shared` at /mnt. `directory` must be empty."""

    def __init__(self, directory, shared):
        unshare = ["unshare", *NAMESPACES, "--kill-child"]
        if not os.path.exists("/lib/systemd/systemd") or subprocess.call([*unshare, "true"]):
            pytest.skip("needs systemd, and root with the right to create namespaces")

        self.cgroup = create_cgroup()
        join_cgroup = ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', self.cgroup]
        self.process = subprocess.Popen(
            [*join_cgroup, *unshare, "sh", "-ec", BOOT_SCRIPT, "boot", directory, shared],
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
        )

    def wait_for_boot(self):
        # Only systemd creates this cgroup, so no command can run before the root has changed.
        scope = pathlib.Path(self.cgroup, "init.scope/cgroup.procs")

        def has_started():
            assert self.process.poll() is None, "the container has exited"
            return scope.exists()

        wait_until("systemd starts", has_started)
        self.init_pid = int(subprocess.check_output(["pgrep", "--parent", str(self.process.pid)]))
        wait_until("systemd has booted", lambda: self.can_run("systemctl is-active basic.target"))

    def stop(self):
        self.process.kill()
        self.process.wait(TIMEOUT_S)
        events = pathlib.Path(self.cgroup, "cgroup.events")
        wait_until("all processes have exited", lambda: "populated 0" in events.read_text())
        for directory, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(directory)

    def run(self, script):
        """Runs a shell script as root, and returns its output. The script must succeed."""
        result = self._execute(script)
        assert result.returncode == 0, result.stdout + self._execute("journalctl -n 40").stdout
        return result.stdout.strip()

    def can_run(self, script):
        return self._execute(script).returncode == 0

    def _execute(self, script):
        return subprocess.run(
            ["nsenter", f"--target={self.init_pid}", *NAMESPACES, "sh", "-ec", script],
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
