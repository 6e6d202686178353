"""Workloads for the scheduled tasks: a continuous query and an alert."""

import collections
import time
import urllib.parse

from harness.netns_cluster import HEADERS
from soak.workload import DEADLINE_S, Workload, difference, poll

BUCKET_S = 10


class ContinuousQuery(Workload):
    """Writes rows with the current time. In the end, each bucket must have their sum."""

    def __init__(self, cluster, args):
        super().__init__(cluster, args)
        self.sums = collections.Counter()
        self.step()

        # A write can be late by its deadline and its last attempt.
        statement = (
            f'CREATE CONTINUOUS QUERY sums ON "default" RESAMPLE FOR {2 * DEADLINE_S}s BEGIN '
            f"SELECT sum(amount) INTO sums FROM pulse GROUP BY time({BUCKET_S}s) END"
        )
        headers = HEADERS | {"Content-Type": "application/x-www-form-urlencoded"}
        form = urllib.parse.urlencode({"q": statement})
        response = self.client.send(self.client.query_urls, "/query", form, headers)
        assert "error" not in response, response

    def step(self):
        now_s = int(time.time())
        amount = self.rng.randrange(1, 1000)
        self.client.write("default", [f"pulse,device_id=p{now_s % 16} amount={amount}i {now_s}"])
        self.sums[now_s // BUCKET_S * BUCKET_S] += amount

    def verify(self, client):
        query = "SELECT to_unixtime(time), sum FROM sums"
        expected = list(self.sums.items())
        poll("all sums are right", lambda: difference(client.sql("default", query), expected))
        self.counts["buckets"] = len(expected)


class Alerts(Workload):
    """Warms and cools one freezer after another, and expects a notification of each change.

    One further freezer is always warm and must never resolve. Another must never fire.
    """

    def __init__(self, cluster, args, webhook):
        super().__init__(cluster, args)
        self.webhook = webhook
        self.expected = [("warm", "firing")]
        self.set_temperature("warm", 5)
        self.set_temperature("cold", -20)
        self.client.sql(
            "default",
            "CREATE ALERT thaw EVERY '5s' NOTIFY soak AS SELECT device_id FROM freezer "
            "GROUP BY device_id HAVING last(celsius, time) > -10",
        )

    def set_temperature(self, device, celsius):
        line = f"freezer,device_id={device} celsius={celsius} {int(time.time())}"
        self.client.write("default", [line])

    def step(self):
        device = f"f{self.counts['firing']}"
        for celsius, status in [(5, "firing"), (-20, "resolved")]:
            self.set_temperature(device, celsius)
            self.expected.append((device, status))
            poll("the webhook has exactly the changes", self.find_wrong_notifications)
            self.counts[status] += 1

    def find_wrong_notifications(self):
        # Delivery is at least once. An alert without a device reports a failing query.
        return difference({event for event in self.webhook.events() if event[0]}, self.expected)

    def verify(self, client):
        query = "SELECT device, state FROM system.alerts"
        expected = [("warm", "firing")]
        poll("one alert is left", lambda: difference(client.sql("default", query), expected))

        history = client.sql("default", "SELECT device_id, state FROM alert_history")
        problem = difference(history, self.expected) or self.find_wrong_notifications()
        assert not problem, problem
