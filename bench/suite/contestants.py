"""The names of the builds and databases in reports."""

ALLUVIUM = "alluvium"
BASELINE = "baseline"
DUCKDB = "DuckDB"
QUESTDB = "QuestDB"
AFTER_COMPACT = " after COMPACT"


def compacted(build):
    return build + AFTER_COMPACT


def on_files_of(node):
    return f"{DUCKDB} on files of {node.removesuffix(AFTER_COMPACT)}"
