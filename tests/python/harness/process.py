"""Reads the memory and the CPU time of a node's process from the kernel."""

import pathlib
import re
import time


def status_mib(node, field):
    status = pathlib.Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(rf"{field}:\s+(\d+)", status)[1]) // 1024


def peak_anonymous_mib(node):
    """Returns an estimate. The mapped files, above all the binary, only grow during a test."""
    return status_mib(node, "VmHWM") - status_mib(node, "RssFile")


def cpu_seconds(node):
    # This is the clock id that clock_getcpuclockid(3) returns on Linux.
    return time.clock_gettime(~node.process.pid << 3 | 2)
