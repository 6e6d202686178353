"""Without `--ca-file`, the CLI trusts the CAs that `SSL_CERT_FILE` or `SSL_CERT_DIR` names."""

import re
import shutil
import subprocess

from harness import BINARY, ROOT, TIMEOUT_S
from harness.server import Server

TLS = ROOT / "server/tests/tls"


def test_environment_names_the_trusted_cas(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "harness.server.READY_PATTERN", re.compile(r"ready.*?(https://\S+:([0-9]+))")
    )
    (tmp_path / "cas").mkdir()
    shutil.copy(TLS / "authority.pem", tmp_path / "cas")
    node = Server(tmp_path / "data", "--tls-cert", TLS / "node.pem", "--tls-key", TLS / "node.key")

    def query(**environment):
        command = [BINARY, "sql", "--url", node.url, "SELECT 1"]
        result = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        return result.stderr if result.returncode else "trusted"

    try:
        assert query(SSL_CERT_FILE=TLS / "authority.pem") == "trusted"
        assert query(SSL_CERT_DIR=tmp_path / "cas") == "trusted"
        assert "--ca-file" in query(SSL_CERT_FILE=TLS / "other-authority.pem")
        assert "missing.pem" in query(SSL_CERT_FILE=tmp_path / "missing.pem")
    finally:
        node.kill()
