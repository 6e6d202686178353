"""The node that writes or reads a fixture of `tests/fixtures`."""

from harness.server import Server

# The rows of a fixture are from 2024-01-01, apart from the expired ones.
START_S = 1_704_067_200
# The row of a device in `default` whose erasure has left the memory of erased devices.
FORGOTTEN_LINE = f"visitors,device_id=forgotten v=1i {START_S}"


class FixtureNode(Server):
    """A standalone node with an object store. Its requests carry `token`, if that is set."""

    def __init__(self, data_dir, store, *arguments, token=None):
        self.token = token
        super().__init__(
            data_dir,
            *("--node-id", "fixture", "--object-store", f"file://{store}"),
            *("--alert-target", "ops=webhook:http://127.0.0.1:9/", *arguments),
        )

    def request(self, path, body=None, headers=None, token=None, **parameters):
        token = token or self.token
        authorization = {"Authorization": f"Bearer {token}"} if token else {}
        return super().request(path, body, authorization | (headers or {}), **parameters)

    def write(self, db, *lines, headers=None, **parameters):
        """Writes lines whose timestamps are in seconds."""
        status, _, body = self.request(
            "/write", "\n".join(lines), headers, db=db, precision="s", **parameters
        )
        assert status == 204, body

    def rows(self, sql, db="default"):
        """Returns the result of a query as tuples."""
        return [tuple(row.values()) for row in self.sql(sql, db)]

    def run_client(self, *arguments):
        """Runs a subcommand against this node and returns its output."""
        token = ("--token", self.token) if self.token else ()
        result = self.run(*arguments, "--url", self.url, *token)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()
