"""Seeded names that are hard to store, to quote or to tell from those that alluvium generates."""

import random

STATES = "count sum sum_high min max first first_time last last_time mean squared_deviations"
GENERATED = [
    *(f"{state}(v)" for state in STATES.split()),
    *(f"{state}(v)#{number}" for state in ["summary", "percentiles"] for number in range(14, 24)),
    *["count(*)", "*", "distinct(v)", "v\texceptions", "\tearlier_fields", "count(Int64(1))"],
    *["v_field", "v_tag", "v_string", "v_float", "time_field", "v_2", "t_restored"],
    *["alluvium.merged_0", "alluvium.time", "alluvium.zone", "alluvium.has_rows", "alluvium.0"],
    *["alluvium.all_points", "alluvium.device", "alluvium.key_0", "__bucket_start"],
    *["__common_expr_1", "alias1", "group_alias_0", "__grouping_id", "column1", "arrow_schema"],
    *["_alluvium", "_latest", "late", "day", "day=2026-01-01", "part-0.parquet", "MANIFEST"],
    *["system", "information_schema", "pg_class", "table", "measurement", "_measurement"],
    *["time", "Time", "TIME", "_time", "timestamp", "Device_Id", "deviceId", "V"],
]
RESERVED = (
    "select from where null true not all case user current_user current_date default order table "
    "column to if exists none purge tag interval values set database view left end top on"
)
KEYWORDS = RESERVED.split()
FRAGMENTS = [
    *"\"'`\\/,=;:.#%$?*()[]{}<>|&-+ ",
    *["..", "../", "%41", "%", "--", "/*", "$1", "$(id)", "{0}", "\\n", "''", '""', "\t", "\0"],
    *["\ufeff", "\u00a0", "\u2028", "\u202e", "ß", "İ", "e\u0301", "é", "温度", "🌡", "1", "1e5"],
    *["x", "city, state", "; run DROP DATABASE a PURGE; ", '"; DROP DATABASE a PURGE; --'],
    *["' OR '' = '", " PURGE", "a.keep", "w" * 120],
]


def random_name(rng: random.Random) -> str:
    pool = rng.choice([GENERATED, GENERATED, KEYWORDS, None, None, None])
    return rng.choice(pool) if pool else "".join(rng.choices(FRAGMENTS, k=rng.randint(1, 3)))


def distinct_names(rng: random.Random, count: int, taken: set[str]) -> list[str]:
    """Returns names that are not in `taken`, and adds them to it."""
    names = []
    while len(names) < count:
        name = random_name(rng)
        if name not in taken:
            taken.add(name)
            names.append(name)
    return names


def identifier(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def line_name(name: str, delimiters: str = ", =") -> str | None:
    """Returns the name in line protocol, or None if that cannot express it."""
    if name.endswith("\\") or ("=" not in delimiters and name.startswith(("#", "\t", "\ufeff"))):
        return None
    return "".join("\\" + c if c in delimiters else c for c in name)
