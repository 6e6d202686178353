"""Progress on standard error: one line per step, with a running clock on a terminal."""

import contextlib
import sys
import threading
import time

STARTED = time.monotonic()


def log(text, end="\n"):
    """Prints `text` after the minutes and seconds since the start of the run."""
    minutes, seconds = divmod(int(time.monotonic() - STARTED), 60)
    clear = "\r\x1b[K" if sys.stderr.isatty() else ""
    print(f"{clear}[{minutes:2}:{seconds:02}] {text}", end=end, file=sys.stderr, flush=True)


@contextlib.contextmanager
def step(text):
    """Announces a step. On a terminal, its line is redrawn every second until the step ends."""
    if not sys.stderr.isatty():
        log(text)
        yield
        return
    is_done = threading.Event()

    def redraw():
        log(text, end="")
        while not is_done.wait(1):
            log(text, end="")

    thread = threading.Thread(target=redraw, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()
        log(text)
