"""Threads that write to a `DevCluster` and check its row count while a test changes it."""

import threading


class Writer(threading.Thread):
    """Sends bodies sequentially, retrying each until a node acknowledges it."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        self.cluster, self.stopped, self.acknowledged, self.errors = (
            cluster,
            threading.Event(),
            0,
            [],
        )

    def run(self):
        node_index = 0
        while not self.stopped.is_set():
            body = "\n".join(
                f"m,device_id=d{n % 97} v={n}i {n + 1}"
                for n in range(self.acknowledged, self.acknowledged + 20)
            )
            response = self.cluster.request(
                f"ingest-{node_index % 3 + 1}", "/write?db=default", body
            )
            if response and response[0] == 204:
                self.acknowledged += 20
            else:
                node_index += 1
                if response and response[0] != 503:
                    self.errors.append(response)

    def wait_for_progress(self):
        """Waits until a write that was sent after this call has been acknowledged."""
        before = self.acknowledged
        self.cluster.wait("more writes are acknowledged", lambda: self.acknowledged >= before + 40)


class Reader(threading.Thread):
    """Counts rows repeatedly. Each result must include all writes acknowledged before the query."""

    def __init__(self, cluster, writer):
        super().__init__(daemon=True)
        self.cluster, self.writer, self.query_count, self.errors = cluster, writer, 0, []

    def run(self):
        while not self.writer.stopped.is_set():
            acknowledged = self.writer.acknowledged
            request = (
                f"query-{self.query_count % 3 + 1}",
                "/sql?format=csv",
                "SELECT count(*), count(DISTINCT v) FROM m",
                30,
            )
            try:
                # A shard may be leaderless for longer than a query waits, so retry.
                response = self.cluster.request_until(lambda a: a[0] != 503, *request)
            except AssertionError as error:
                response = (0, str(error))
            self.query_count += 1
            if response[0] != 200:
                self.errors.append(response)
                continue
            rows, distinct = map(int, response[1].split()[-1].split(","))
            if rows != distinct or rows < acknowledged:
                self.errors.append((acknowledged, rows, distinct))
