"""Tests of behavior that needs a terminal: the SQL shell and the `cluster dev` status table."""

import os
import pty
import signal
import subprocess
import termios
import threading
import time

import pytest

from harness import BINARY, TIMEOUT_S


class Terminal:
    """Runs alluvium on a pseudo-terminal.

    It captures the output, responds to cursor position requests and sends keystrokes.
    """

    def __init__(self, *arguments, env):
        self.fd, child_fd = pty.openpty()
        self.process = subprocess.Popen(
            [BINARY, *arguments],
            stdin=child_fd,
            stdout=child_fd,
            stderr=child_fd,
            env={**os.environ, "TERM": "xterm", "NO_COLOR": "1", **env},
            start_new_session=True,
        )
        os.close(child_fd)
        self.output = b""
        self.cursor_replies = 0
        self.changed = threading.Condition()
        self.reader = threading.Thread(target=self._read_output, daemon=True)
        self.reader.start()

    def _read_output(self):
        while True:
            try:
                chunk = os.read(self.fd, 65536)
            except OSError:
                return
            with self.changed:
                self.output += chunk
                self.changed.notify_all()
            while self.cursor_replies < self.output.count(b"\x1b[6n"):
                os.write(self.fd, b"\x1b[1;1R")
                self.cursor_replies += 1

    def type(self, text):
        os.write(self.fd, text.encode())

    def wait(self, text, start=0):
        """Waits until `text` appears in the output after the first `start` bytes."""
        with self.changed:
            assert self.changed.wait_for(lambda: text.encode() in self.output[start:], TIMEOUT_S), (
                self.output.decode()
            )

    def wait_for_mode(self, predicate):
        """Waits until the terminal's local mode flags satisfy `predicate`."""
        deadline = time.monotonic() + TIMEOUT_S
        while not predicate(termios.tcgetattr(self.fd)[3]):
            assert time.monotonic() < deadline, self.output.decode()
            with self.changed:
                self.changed.wait(0.01)


@pytest.fixture
def shell(server, tmp_path):
    terminal = Terminal("sql", "--url", server.url, env={"XDG_STATE_HOME": str(tmp_path)})
    try:
        terminal.wait("alluvium> ")
        yield terminal
    finally:
        terminal.process.kill()
        os.close(terminal.fd)


def test_plan_is_printed_in_full_with_its_line_breaks(server, shell):
    server.request("/write", "phone,device_id=p v=1 1", db="default")
    shell.type("EXPLAIN SELECT avg(v) FROM phone;\r")
    plan = server.sql("EXPLAIN SELECT avg(v) FROM phone")[-1]["plan"].strip()
    assert "\n" in plan and "shards" in plan
    shell.wait(plan.replace("\n", "\r\n"))


def test_commands_and_statements_may_be_pasted_together(server, shell):
    server.request("/write", "phone,device_id=p v=4711 1", db="home")
    shell.type("\x1b[200~\\c home\nSELECT v FROM phone;\n\\q\x1b[201~\r")
    shell.wait("4711")
    assert shell.process.wait(TIMEOUT_S) == 0


def test_shell_asks_before_it_removes_rows(server, shell):
    server.request("/write", "t,device_id=a v=1 1\nt,device_id=a v=2 2\nt,device_id=b v=3 1")

    def answer(statements, effect, keys, outcome):
        start = len(shell.output)
        shell.type(statements + "\r")
        shell.wait(f"{effect}. UNDROP can undo this.", start)
        shell.wait("Continue? [y/N]", start)
        start = len(shell.output)
        shell.type(keys)
        shell.wait(outcome, start)
        shell.wait("alluvium> ", start)
        return [row["v"] for row in server.sql("SELECT v FROM t ORDER BY v")]

    # Declining also skips the rest of the line.
    for keys in ("\r", "no\r", "\x03"):
        remaining = answer("DELETE FROM t; DROP TABLE t;", "removes 3 rows", keys, "cancelled")
        assert remaining == [1, 2, 3]
    assert answer("delete from t where v = 2;", "removes 1 row", "y\r", "UNDROP 1") == [1, 3]


def test_lines_typed_while_a_query_runs_are_run_after_it(server, tmp_path):
    terminal = Terminal("sql", "--url", server.url, env={"XDG_STATE_HOME": str(tmp_path)})
    try:
        terminal.wait("alluvium> ")
        # Pause the server so that the query cannot finish before the other lines are typed.
        server.process.send_signal(signal.SIGSTOP)
        terminal.type("SELECT 11 * 11;\r")
        terminal.wait_for_mode(lambda mode: mode & termios.ISIG and not mode & termios.ICANON)
        terminal.type("SELECT 12 * 12;\rSELECT 13\r* 13;\r\\q\r")
        server.process.send_signal(signal.SIGCONT)
        assert terminal.process.wait(TIMEOUT_S) == 0
        for expected in ("121", "144", "169"):
            terminal.wait(expected)
    finally:
        server.process.send_signal(signal.SIGCONT)
        terminal.process.kill()
        os.close(terminal.fd)


def test_shell_accepts_help_and_quit(shell):
    shell.type("help\r")
    shell.wait("\\watch SECONDS")
    shell.type("\\quit\r")
    assert shell.process.wait(TIMEOUT_S) == 0


def test_sigterm_restores_the_terminal_mode(shell):
    shell.process.terminate()
    assert shell.process.wait(TIMEOUT_S) == 130
    shell.wait("\x1b[?2004l")
    shell.wait_for_mode(lambda mode: mode & termios.ECHO and mode & termios.ICANON)


def test_pasted_tab_is_preserved_and_history_is_private_and_survives_a_kill(server, tmp_path):
    terminal = Terminal("sql", "--url", server.url, env={"XDG_STATE_HOME": str(tmp_path)})
    statement = "SELECT\t1111 * ascii('\t') AS n;"
    try:
        # A terminal only sends bracketed paste markers after the application has enabled them.
        terminal.wait("\x1b[?2004h")
        terminal.wait("alluvium> ")
        terminal.type(f"\x1b[200~{statement}\x1b[201~\r")
        terminal.wait("9999")
    finally:
        terminal.process.kill()
        os.close(terminal.fd)
    history = tmp_path / "alluvium" / "history"
    assert history.read_text() == statement + "\n"
    assert history.stat().st_mode & 0o777 == 0o600


def test_ctrl_c_also_cancels_the_queued_statements(server, tmp_path):
    server.request("/write", "phone,device_id=p v=1 1", db="default")
    terminal = Terminal("sql", "--url", server.url, env={"XDG_STATE_HOME": str(tmp_path)})
    try:
        terminal.wait("alluvium> ")
        terminal.type(
            "SELECT count(*) FROM generate_series(1, 1000000000000) "
            "WHERE value < 0; DROP TABLE phone;\r"
        )
        running = (
            "SELECT query_id FROM system.queries WHERE state = 'running' "
            "AND sql LIKE '%value < 0%' AND sql NOT LIKE '%system%'"
        )
        deadline = time.monotonic() + TIMEOUT_S
        while not server.sql(running):
            assert time.monotonic() < deadline, terminal.output.decode()
        terminal.process.send_signal(signal.SIGINT)
        terminal.wait("cancelled")
        terminal.type("\\q\r")
        assert terminal.process.wait(TIMEOUT_S) == 0
        assert server.sql("SELECT count(*) AS n FROM phone") == [{"n": 1}]
    finally:
        terminal.process.kill()
        os.close(terminal.fd)


@pytest.mark.parametrize("no_color, error", [("", "\x1b[31m\x1b[1merror:"), ("1", "error:")])
def test_empty_no_color_is_treated_as_unset(no_color, error):
    terminal = Terminal(
        "sql", "--url", "http://127.0.0.1:1", "SELECT 1", env={"NO_COLOR": no_color}
    )
    try:
        assert terminal.process.wait(TIMEOUT_S) == 3
        terminal.wait("alluvium serve")
        assert terminal.output.decode().startswith(error), terminal.output
    finally:
        os.close(terminal.fd)


def test_dev_cluster_accepts_commands_while_terminal_output_is_blocked(tmp_path):
    data_dir_args = ["--data-dir", str(tmp_path / "c")]
    terminal = Terminal(
        "cluster",
        "dev",
        *data_dir_args,
        "--ingest",
        "0",
        "--query",
        "0",
        "--storage",
        "1",
        "--replicas",
        "1",
        env={},
    )
    try:
        terminal.wait("rows/s")
        # Ctrl-S stops terminal output, so every write to the terminal blocks from now on.
        terminal.type("\x13")
        restart = subprocess.run(
            [BINARY, "cluster", "dev", *data_dir_args, "--restart", "storage-1"],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert restart.returncode == 0, restart.stderr
        terminal.process.send_signal(signal.SIGTERM)
        assert terminal.process.wait(TIMEOUT_S) == 0
    finally:
        terminal.process.kill()
        os.close(terminal.fd)
