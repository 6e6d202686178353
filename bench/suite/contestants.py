"""The names of the builds and databases in reports."""

ALLUVIUM = "alluvium"
BASELINE = "baseline"
CLICKHOUSE = "ClickHouse"
TUNED_CLICKHOUSE = "ClickHouse with tuned codecs"
DUCKDB = "DuckDB"
QUESTDB = "QuestDB"
NEWER_VICTORIAMETRICS = "newer VictoriaMetrics"
# The suffixes of the further nodes of a build.
AFTER_COMPACT = " after COMPACT"
WITH_LATE_ROWS = " with late rows"
WITH_RESENT_WRITES = " with resent writes"


def compacted(build):
    return build + AFTER_COMPACT


def on_files_of(node):
    return f"{DUCKDB} on files of {node.removesuffix(AFTER_COMPACT)}"
