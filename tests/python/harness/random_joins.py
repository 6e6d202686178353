"""Generates joins and subqueries of time series with each other and with small tables.

The plan of a join depends on the size, the shards and the partitions of its inputs, so those vary
more than the expressions. Every relation has the columns `device_id`, `time` and `n`. The result of
a query does not depend on its plan, apart from the order of rows.
"""

import re

DEVICES = 12
SETUP = [
    "CREATE ATTRIBUTE TABLE zones (name TAG, area TEXT)",
    "INSERT INTO zones (name, area) VALUES ('west', 'POLYGON((0 0, 3 0, 3 9, 0 9, 0 0))'), "
    "('south', 'POLYGON((0 0, 9 0, 9 2, 0 2, 0 0))')",
    "CREATE ATTRIBUTE TABLE owners (device_id TAG, owner TEXT, n BIGINT)",
    "INSERT INTO owners (device_id, owner, n) VALUES "
    + ", ".join(f"('d{d}', 'o{d % 3}', {d % 4 or 'NULL'})" for d in range(1, DEVICES + 2)),
    "CREATE ATTRIBUTE TABLE retired (device_id TAG, code BIGINT)",
    "INSERT INTO retired (device_id, code) VALUES ('d2', 1), ('d7', 3)",
]
LINES = "\n".join(
    [
        f"m,device_id=d{d},site=s{d % 2} lat={d % 5}.5,lon={t}.5{f',n={(d + t) % 5}i' * (t != 2)} "
        f"{t * 8 * 3600}"
        for d in range(DEVICES)
        for t in range(5)
    ]
    + [f"w,device_id=d{d} n={d * t % 4}i {t * 12 * 3600}" for d in (1, 2, 5, 20) for t in range(3)]
)

EPOCH = "TIMESTAMP '1970-01-01' AS time"
PARTS = {
    "device": ["'d1'", "'d2'", "'d5'", "'d8'", "'none'"],
    "table": ["m", "m", "w"],
    "series": [
        "<table>",
        "<table>",
        "<table>",
        "latest(<table>)",
        "(SELECT * FROM <table> WHERE {device_id = <device>|n > 1|time >= '1970-01-02'})",
        "(SELECT device_id, max(time) AS time, count(n) AS n FROM <table> GROUP BY 1)",
        "(SELECT * FROM <table> ORDER BY time DESC, device_id LIMIT {1|7})",
        "(SELECT device_id, time, n FROM m WHERE device_id = <device> UNION{| ALL} "
        "SELECT device_id, time, n FROM w)",
        "(SELECT device_id, time, lag(n) OVER (PARTITION BY device_id ORDER BY time) AS n "
        "FROM <table>)",
    ],
    "small": [
        f"(SELECT device_id, {EPOCH}, n FROM owners{{|| WHERE owner = 'o1'}})",
        f"(SELECT device_id, {EPOCH}, code AS n FROM retired{{|| WHERE code > 9}})",
        f"(SELECT *, {EPOCH} FROM (VALUES ('d1', 1), ('d2', 3), (NULL, NULL)) v(device_id, n))",
        "(SELECT min(device_id) AS device_id, min(time) AS time, max(n) AS n FROM <table>)",
    ],
    "relation": ["<series>", "<small>"],
    "join": ["JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN"],
    "match": [
        "a.device_id = b.device_id",
        "a.device_id = b.device_id",
        "a.device_id = b.device_id AND a.time {=|<=} b.time",
        "a.device_id = b.device_id AND a.n <> b.n",
        "a.n {=|<|IS NOT DISTINCT FROM} b.n",
        "(a.n = b.n OR a.device_id = b.device_id)",
    ],
    "test": [
        "a.device_id {|NOT} IN (SELECT device_id FROM {retired|owners|<relation> b})",
        "a.n {|NOT} IN (SELECT n FROM <relation> b{| WHERE a.device_id = b.device_id})",
        "{|NOT} EXISTS (SELECT 1 FROM <relation> b WHERE <match>)",
        "{|NOT} EXISTS (SELECT 1 FROM <relation> b WHERE b.n > 3)",
        "a.n {> ANY|<= ALL|= ANY} (SELECT n FROM <relation> b)",
        "a.n >= (SELECT {avg(n)|count(*)} FROM <relation> b{| WHERE a.device_id = b.device_id})",
    ],
    # `@` stands for the condition on `a`.
    "rows": [
        "SELECT a.device_id, a.time, b.n FROM <series> a <join> <relation> b ON <match> WHERE @",
        "SELECT a.device_id, a.time, b.n FROM <series> a <join> <relation> b ON <match> WHERE @",
        "SELECT b.device_id, a.time, a.n FROM <relation> b <join> <series> a ON <match> WHERE @",
        "SELECT a.device_id, b.time, a.n FROM <series> a, <small> b WHERE @",
        "SELECT z.name AS device_id, a.time, a.n FROM m a <join> zones z "
        "ON geo_within(a.lat, a.lon, z.area) WHERE @",
        "SELECT c.device_id, a.time, b.n FROM <series> a <join> <relation> b ON <match> "
        "<join> <relation> c ON {a|b}.device_id = c.device_id WHERE @",
        "SELECT a.device_id, b.time, b.n FROM <series> a ASOF JOIN <table> b "
        "MATCH_CONDITION (a.time {>=|<} b.time) ON a.device_id = b.device_id WHERE @",
        "SELECT a.device_id, a.time, a.n FROM <series> a WHERE @ AND <test>",
        "SELECT a.device_id, a.time, a.n FROM <series> a WHERE @ AND <test>",
        "SELECT a.device_id, a.time, a.n FROM <series> a WHERE @ AND (<test> {AND|OR} <test>)",
        "SELECT a.device_id, a.time, (SELECT {count(*)|max(b.n)} FROM <relation> b "
        "WHERE a.device_id = b.device_id) AS n FROM <series> a WHERE @",
        "SELECT a.device_id, a.time, n FROM <series> a WHERE @ {EXCEPT|INTERSECT|UNION} "
        "SELECT device_id, time, n FROM <relation> b",
    ],
    "query": [
        "<rows>",
        "<rows>",
        "<rows> ORDER BY 1, 2 DESC, 3{| LIMIT 4}",
        "SELECT count(*) AS rows, sum(n) AS n FROM (<rows>)",
        "SELECT device_id, count(*) AS rows, max(time) AS time FROM (<rows>) GROUP BY 1",
        "SELECT DISTINCT n FROM (<rows>)",
    ],
}


def expand(rng, form):
    """Replaces each choice `{a|b}` and each `<part>` in `form`."""
    form = re.sub(r"\{([^{}]*)\}", lambda choice: rng.choice(choice[1].split("|")), form)
    return re.sub(r"<([a-z]+)>", lambda part: expand(rng, rng.choice(PARTS[part[1]])), form)


def generate(rng, is_of_one_device):
    """Returns a query."""
    condition = "a.device_id = <device>" if is_of_one_device else "{true|true|a.n < 4}"
    return expand(rng, "<query>").replace("@", expand(rng, condition))
