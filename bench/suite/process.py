"""The error type of all cases, and the functions that run and observe other programs."""

import contextlib
import os
import subprocess
import time


class BenchmarkError(Exception):
    """A failure whose message is enough for the user, without a backtrace."""


def expect(subject, actual, expected):
    if actual != expected:
        raise BenchmarkError(f"wrong result for {subject}: {actual} instead of {expected}")


def run(*command, stdout=subprocess.PIPE, **options):
    """Runs a program and returns its standard output, unless `stdout` is a file.

    Raises BenchmarkError, with the end of the output, if the program is missing or fails.
    """
    command = list(map(str, command))
    streams = {"stdin": subprocess.DEVNULL, "stdout": stdout, "stderr": subprocess.PIPE}
    try:
        result = subprocess.run(command, text=True, **streams, **options)
    except OSError as error:
        raise BenchmarkError(f"could not run {command[0]}: {error.strerror}") from None
    if result.returncode != 0:
        output = ((result.stdout or "") + result.stderr)[-2000:]
        raise BenchmarkError(f"`{' '.join(command)}` exited with {result.returncode}:\n{output}")
    return result.stdout


def cpu_seconds(pid):
    """Returns the CPU time of a process. The ticks in /proc are too coarse at idle."""
    # This is the clock id that clock_getcpuclockid(3) returns on Linux.
    return time.clock_gettime(~pid << 3 | 2)


def total_bytes(paths):
    """Returns the size of the files among `paths`, without the holes of sparse files."""
    stats = [path.stat() for path in paths if path.is_file()]
    return sum(min(stat.st_size, stat.st_blocks * 512) for stat in stats)


@contextlib.contextmanager
def busy_loops(per_core):
    """Runs busy loops at normal priority. They end by themselves if this process is killed."""
    command = ["sh", "-c", "while kill -0 $PPID; do :; done"]
    with contextlib.ExitStack() as processes:
        for _ in range(per_core * len(os.sched_getaffinity(0))):
            processes.callback(processes.enter_context(subprocess.Popen(command)).terminate)
        yield
