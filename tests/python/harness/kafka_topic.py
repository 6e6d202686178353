"""Creates and fills a Kafka topic with librdkafka. The benchmarks import this module too."""

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness import TIMEOUT_S


def complete(futures):
    """Waits for the result of a call of the admin client."""
    for future in futures.values():
        future.result(TIMEOUT_S)


class Topic:
    """A new topic. `options` are those of `NewTopic`."""

    def __init__(self, broker, name, partitions=1, **options):
        self.name = name
        self.settings = {"bootstrap.servers": broker.address, "log_level": 0}
        self.admin = AdminClient(self.settings)
        complete(self.admin.create_topics([NewTopic(name, partitions, **options)]))

    def producer(self, settings=None):
        defaults = {"queue.buffering.max.messages": 0, "message.max.bytes": 100 << 20}
        # Without this, a retry just after the creation of the topic could reorder records.
        defaults["max.in.flight"] = 1
        return Producer(self.settings | defaults | (settings or {}))

    def send(self, records, settings=None, producer=None):
        """Returns once the broker has all records: values, or arguments of `Producer.produce`."""
        if producer is None:
            producer = self.producer(settings)
        outcomes = set()
        for record in records:
            arguments = record if isinstance(record, dict) else {"value": record}
            producer.produce(self.name, on_delivery=lambda e, _: outcomes.add(e), **arguments)
        assert producer.flush(TIMEOUT_S) == 0 and outcomes == {None}, outcomes
