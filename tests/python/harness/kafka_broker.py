"""A real Kafka broker on loopback. `tests/install-tools --full` provides its `kafka-java`.

The benchmarks import this module, so it uses only the standard library.
"""

import subprocess
import time

from harness.ports import free_ports

JAVA = ["kafka-java", "-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]
CLUSTER_ID = "YWxsdXZpdW0tdGVzdHMtMQ"
START_TIMEOUT_S = 240
USER, PASSWORD = "reader", "p@ss word"
SCRAM = ["SCRAM-SHA-256", "SCRAM-SHA-512"]


class KafkaBroker:
    """A broker that is its own controller, or that joins the cluster of the broker `join`.

    With `keystore`, a PEM file with a key and its certificate, `secure_address` has TLS and SASL.
    """

    def __init__(self, directory, keystore=None, join=None):
        directory.mkdir()
        self.data, self.log = directory / "data", directory / "broker.log"
        self.config = directory / "server.properties"
        self.address, self.secure_address, self.controller = (
            f"127.0.0.1:{port}" for port in free_ports(3)
        )
        self.process = None

        settings = {
            "node.id": 2 if join else 1,
            "process.roles": "broker" if join else "broker,controller",
            "controller.quorum.voters": f"1@{(join or self).controller}",
            "controller.listener.names": "CONTROL",
            "listeners": f"PLAINTEXT://{self.address}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROL:PLAINTEXT,TLS:SASL_SSL",
            "log.dirs": self.data,
            "log.retention.ms": -1,
            "log.cleaner.backoff.ms": 500,
            "log.cleaner.dedupe.buffer.size": 4 << 20,
            "message.max.bytes": 16 << 20,
            "transaction.state.log.num.partitions": 1,
            "transaction.state.log.replication.factor": 1,
            "transaction.state.log.min.isr": 1,
        }
        if not join:
            settings["listeners"] += f",CONTROL://{self.controller}"
        if keystore:
            settings["listeners"] += f",TLS://{self.secure_address}"
            settings |= security_settings(keystore)
        self.config.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))

        command = [*JAVA, "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", self.config]
        for mechanism in SCRAM if keystore else []:
            command += ["--add-scram", f"{mechanism}=[name={USER},password={PASSWORD}]"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=START_TIMEOUT_S)
        assert result.returncode == 0, result.stdout + result.stderr

    def start(self):
        with self.log.open("w") as log:
            command = [*JAVA, "kafka.Kafka", self.config]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

        deadline = time.monotonic() + START_TIMEOUT_S
        try:
            while "Kafka Server started" not in (log := self.log.read_text()):
                assert self.process.poll() is None and time.monotonic() < deadline, log[-5000:]
                time.sleep(0.2)
        except BaseException:
            self.kill()
            raise

    def kill(self):
        self.process.kill()
        self.process.wait()

    def segment(self, topic):
        """Returns the path of the first log segment of partition 0."""
        return self.data / f"{topic}-0" / f"{0:020}.log"

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()


def security_settings(keystore):
    modules = dict.fromkeys(SCRAM, "scram.ScramLoginModule required")
    modules["PLAIN"] = f'plain.PlainLoginModule required user_{USER}="{PASSWORD}"'
    settings = {
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": keystore,
        "sasl.enabled.mechanisms": ",".join(modules),
    }
    for mechanism, module in modules.items():
        name = f"listener.name.tls.{mechanism.lower()}.sasl.jaas.config"
        settings[name] = f"org.apache.kafka.common.security.{module};"
    return settings
