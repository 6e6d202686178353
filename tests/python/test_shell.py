"""What only shows on a terminal: the SQL shell, and the table of `cluster dev`."""

import os
import pty
import signal
import subprocess
import termios
import threading
import time

import pytest

from conftest import PATIENCE_S, PROGRAM


class Terminal:
    """What a terminal does for a program: it shows, it answers where the cursor is, and somebody types."""

    def __init__(self, *arguments, env):
        self.fd, program_side = pty.openpty()
        self.process = subprocess.Popen([PROGRAM, *arguments], stdin=program_side, stdout=program_side, stderr=program_side,
                                        env={**os.environ, "TERM": "xterm", "NO_COLOR": "1", **env}, start_new_session=True)
        os.close(program_side)
        self.shown = b""
        self.told = 0
        self.changed = threading.Condition()
        self.reader = threading.Thread(target=self._show, daemon=True)
        self.reader.start()

    def _show(self):
        while True:
            try:
                piece = os.read(self.fd, 65536)
            except OSError:
                return
            with self.changed:
                self.shown += piece
                self.changed.notify_all()
            while self.told < self.shown.count(b"\x1b[6n"):
                os.write(self.fd, b"\x1b[1;1R")
                self.told += 1

    def type(self, text):
        os.write(self.fd, text.encode())

    def wait(self, text):
        with self.changed:
            assert self.changed.wait_for(lambda: text.encode() in self.shown, PATIENCE_S), self.shown.decode()

    def wait_for_mode(self, is_right):
        """Waits until the program has set the terminal so."""
        until = time.monotonic() + PATIENCE_S
        while not is_right(termios.tcgetattr(self.fd)[3]):
            assert time.monotonic() < until, self.shown.decode()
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


def test_a_plan_is_shown_whole_and_line_by_line(server, shell):
    server.request("/write", "phone,device_id=p v=1 1", db="default")
    shell.type("EXPLAIN SELECT avg(v) FROM phone;\r")
    plan = server.sql("EXPLAIN SELECT avg(v) FROM phone")[-1]["plan"].strip()
    assert "\n" in plan and "shards" in plan
    shell.wait(plan.replace("\n", "\r\n"))


def test_commands_and_statements_may_be_pasted_together(server, shell):
    server.request("/write", "phone,device_id=p v=4711 1", db="home")
    shell.type("\x1b[200~\\c home\nSELECT v FROM phone;\n\\q\x1b[201~\r")
    shell.wait("4711")
    assert shell.process.wait(PATIENCE_S) == 0


def test_lines_typed_while_a_query_runs_are_run_after_it(server, tmp_path):
    terminal = Terminal("sql", "--url", server.url, env={"XDG_STATE_HOME": str(tmp_path)})
    try:
        terminal.wait("alluvium> ")
        # The query gets no answer before the others are typed.
        server.process.send_signal(signal.SIGSTOP)
        terminal.type("SELECT 11 * 11;\r")
        terminal.wait_for_mode(lambda mode: mode & termios.ISIG and not mode & termios.ICANON)
        terminal.type("SELECT 12 * 12;\rSELECT 13\r* 13;\r\\q\r")
        server.process.send_signal(signal.SIGCONT)
        assert terminal.process.wait(PATIENCE_S) == 0
        for answer in ("121", "144", "169"):
            terminal.wait(answer)
    finally:
        server.process.send_signal(signal.SIGCONT)
        terminal.process.kill()
        os.close(terminal.fd)


def test_the_shell_knows_the_words_that_newcomers_type(shell):
    shell.type("help\r")
    shell.wait("\\watch SECONDS")
    shell.type("\\quit\r")
    assert shell.process.wait(PATIENCE_S) == 0


def test_sigterm_leaves_the_terminal_as_it_was(shell):
    shell.process.terminate()
    assert shell.process.wait(PATIENCE_S) == 130
    shell.wait("\x1b[?2004l")
    shell.wait_for_mode(lambda mode: mode & termios.ECHO and mode & termios.ICANON)


def test_a_pasted_tab_stays_one_and_the_history_is_private_and_outlasts_a_kill(server, tmp_path):
    terminal = Terminal("sql", "--url", server.url, env={"XDG_STATE_HOME": str(tmp_path)})
    statement = "SELECT\t1111 * ascii('\t') AS n;"
    try:
        # A terminal marks what is pasted only for a program that has asked for it.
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


def test_ctrl_c_cancels_the_statements_behind_the_one_that_runs_too(server, tmp_path):
    server.request("/write", "phone,device_id=p v=1 1", db="default")
    terminal = Terminal("sql", "--url", server.url, env={"XDG_STATE_HOME": str(tmp_path)})
    try:
        terminal.wait("alluvium> ")
        terminal.type("SELECT count(*) FROM generate_series(1, 1000000000000) WHERE value < 0; DROP TABLE phone;\r")
        running = "SELECT query_id FROM system.queries WHERE state = 'running' AND sql LIKE '%value < 0%' AND sql NOT LIKE '%system%'"
        until = time.monotonic() + PATIENCE_S
        while not server.sql(running):
            assert time.monotonic() < until, terminal.shown.decode()
        terminal.process.send_signal(signal.SIGINT)
        terminal.wait("cancelled")
        terminal.type("\\q\r")
        assert terminal.process.wait(PATIENCE_S) == 0
        assert server.sql("SELECT count(*) AS n FROM phone") == [{"n": 1}]
    finally:
        terminal.process.kill()
        os.close(terminal.fd)


@pytest.mark.parametrize("no_color, error", [("", "\x1b[31m\x1b[1merror:"), ("1", "error:")])
def test_an_empty_no_color_is_none(no_color, error):
    terminal = Terminal("sql", "--url", "http://127.0.0.1:1", "SELECT 1", env={"NO_COLOR": no_color})
    try:
        assert terminal.process.wait(PATIENCE_S) == 3
        terminal.wait("alluvium serve")
        assert terminal.shown.decode().startswith(error), terminal.shown
    finally:
        os.close(terminal.fd)


def test_a_cluster_takes_orders_while_its_terminal_is_not_read(tmp_path):
    folder = ["--data-dir", str(tmp_path / "c")]
    terminal = Terminal("cluster", "dev", *folder, "--ingest", "0", "--query", "0", "--storage", "1", "--replicas", "1", env={})
    try:
        terminal.wait("rows/s")
        # Ctrl-S: whoever writes to the terminal waits from now on.
        terminal.type("\x13")
        again = subprocess.run([PROGRAM, "cluster", "dev", *folder, "--restart", "storage-1"], capture_output=True, text=True, timeout=PATIENCE_S)
        assert again.returncode == 0, again.stderr
        terminal.process.send_signal(signal.SIGTERM)
        assert terminal.process.wait(PATIENCE_S) == 0
    finally:
        terminal.process.kill()
        os.close(terminal.fd)
