"""Generates SQL expressions on numbers, times, intervals and text that PostgreSQL accepts.

An expression has a kind. It is a leaf of that kind, or one of the kind's forms with each `<kind>`
replaced by another expression. `{a|b}` is a choice. Leaves include the columns of the table
`operands`, so that expressions are also evaluated at run time, and not only while planning.
"""

import datetime
import re

TABLE = "time TIMESTAMPTZ, n BIGINT, m BIGINT, x DOUBLE PRECISION, y DOUBLE PRECISION, s TEXT"
ROW = "'2026-01-06 23:10:07.25+00', 7, -3, 2.5, -3.7, 'Hello, wörld'"

LEAVES = {
    "int": "0; 1; 2; 3; 5; 10; 255; 1000; (-1); (-2); (-7); n; m",
    "small": "0; 1; 2; 3; 5; (-1); (-2); (-20); 20",
    "float": "x; y; 0.5::float8; 1.5::float8; (-2.5)::float8; 3.7::float8; 0::float8; "
    "1234.5678::float8; 1e-7::float8; 1e15::float8; 100::float8",
    "decimal": "2.5::numeric(10, 2); (-0.5)::numeric(10, 1); 3.75::numeric(10, 2); "
    "7::numeric(10, 0); (-12.345)::numeric(10, 3)",
    "literal": "0.5; 1.5; 2.5; 3.7; 3.2; (-0.5); (-2.5); (-3.7); 1234.5",
    "text": "s; ''; 'a'; 'abc'; 'Abc dEF'; ' a b '; 'a,b,,c'; 'ö€x'; 'a_c%'; 'l'; ','; '12'; "
    "'o''x 1st'; 'aXbXc'; NULL::text",
    "pattern": "'a'; '^a'; 'l+'; '(a)?(b)'; '[a-c]'; '(l)(o)'; '\\d+'; '\\w+'; 'x*'; '.'; 'c$'",
    "time": "time; TIMESTAMPTZ '2026-01-01 00:00:01.5+00'; TIMESTAMPTZ '2024-02-29 12:00:00+02'; "
    "TIMESTAMPTZ '1969-12-31 23:59:58.75+00'; TIMESTAMPTZ '2027-01-03 05:06:07+00'; "
    "TIMESTAMP '2026-03-31 18:45:59.999'; TIMESTAMP '2000-12-31 00:00:00'",
    "date": "DATE '2026-01-31'; DATE '2024-02-29'; DATE '1969-07-20'; DATE '2027-01-03'",
    "interval": "INTERVAL '23 hours 10 minutes'; INTERVAL '1 day'; INTERVAL '1 month'; "
    "INTERVAL '90 minutes'; INTERVAL '1.5 seconds'; INTERVAL '-36 hours'; INTERVAL '2 weeks'; "
    "INTERVAL '1 year 2 months 3 days 4 hours 5 minutes 6.5 seconds'; INTERVAL '40 days'; "
    "INTERVAL '-14 months'; INTERVAL '1.5 days'; INTERVAL '1.5 months'; INTERVAL '90'; "
    "INTERVAL '3' HOUR; INTERVAL '1 day -1 hour'; INTERVAL '-1 day 2 hours'; '90'::interval; "
    "'5 min'::interval; INTERVAL '1.5' HOUR; INTERVAL '1.55 years'; INTERVAL '1 m'; "
    "INTERVAL '01:30:00'; '-1 day +02:03:04.5'::interval",
    "bool": "true; false; NULL::boolean",
}

FIELDS = (
    "{year|quarter|month|week|day|hour|minute|second|milliseconds|microseconds|epoch|dow|isodow"
    "|doy|isoyear|decade|century}"
)
UNITS = "{year|quarter|month|week|day|hour|minute|second|milliseconds}"
FORMATS = (
    "{YYYY-MM-DD|HH24:MI:SS|HH12 AM|hh12 am|Mon DD|MON|mon|Month|MONTH|Day|DAY|Dy|dy|IYYY-IW|DDD"
    "|SS.MS|SS.US|YY|SSSS|DDDD|FMMonth|FMDay DD|FMDD}"
)
COMPARE = "{=|<>|<|<=|>|>=}"

FORMS = {
    "int": [
        "(<int> {+|-|*|/|%} <int>)",
        "(<int> {+|-|*|/|%} <int> {+|-|*|/|%} <int>)",
        "(<int> {&|#|BAR} <int>)",
        "(<int> {&|#|BAR|+|*} <int> {&|#|BAR|+|*} <int>)",
        "(<int> {&|BAR|+} <int> {<<|>>} {1|2} {+|&|BAR} 1)",
        "(- <int>)",
        "{abs|sign}(<int>)",
        "{gcd|lcm|mod|greatest|least|nullif|coalesce}(<int>, <int>)",
        "factorial({0|1|5|20})",
        "<float>::{int|bigint|smallint}",
        "<decimal>::{int|bigint}",
        "<literal>::{int|bigint}",
        "CAST({-2.5|2.5|-3.7|0.5} AS integer)",
        "<bool>::int",
        "{length|char_length|octet_length|bit_length|ascii}(<text>)",
        "strpos(<text>, <text>)",
        "position(<text> IN <text>)",
        "regexp_count(<text>, <pattern>)",
        "regexp_instr(<text>, <pattern>)",
        "(<date> - <date>)",
        "CASE WHEN <bool> THEN <int> ELSE <int> END",
        "{cardinality|array_ndims}({array_remove|array_append}(ARRAY[1, 1, 2, NULL], <int>))",
        "(array_replace(ARRAY[1, 2, 1], 1, <int>))[{1|3|0|-1|4}]",
        "array_position(ARRAY[1, 2, 3], <int>)",
        "array_length(string_to_array(<text>, <text>), 1)",
    ],
    "float": [
        "(<float> {+|-|*|/} <float>)",
        "(<float> {+|-|*|/} <int>)",
        "(<int> ^ <small>)",
        "(<float> ^ {2|3|0.5|-1})",
        "({-|+} <int> ^ 2)",
        "(<int> {+|-|*|/} <int> ^ 2 {+|-|*|/|^} <small>)",
        "sqrt(<int>^2 + <float>^2)",
        "{power|pow}(<int>, <small>)",
        "power(<float>, <float>)",
        "{abs|ceil|floor|round|trunc|sign|sqrt|cbrt|exp|ln|log|log10}(<float>)",
        "{ceil|floor|round|trunc|sqrt|ln|log}(<int>)",
        "({ceil|floor|round|trunc}(<int>) / <int>)",
        "{round|trunc|ceil|floor}(<literal>)",
        "{sin|cos|tan|cot|asin|acos|atan|sinh|cosh|tanh|asinh|acosh|atanh}(<float>)",
        "{degrees|radians}(<float>)",
        "{atan2|greatest|least|coalesce|nullif}(<float>, <float>)",
        "<int>::float8",
        "<decimal>::float8",
        "'{1.5| 2 |1e3|-Infinity|NaN}'::float8",
        f"extract({FIELDS} FROM <time>)",
        f"extract({FIELDS} FROM <date>)",
        f"extract({FIELDS} FROM <interval>)",
        f"extract({FIELDS} FROM <time> - <time>)",
        f"date_part('{FIELDS}', {{<time>|<interval>|<time>::time}})",
        "(date_part('{hour|minute|dow|year}', <time>) / {2|4|60})",
        "(extract({hour|minute|day} FROM {<time>|<interval>}) / {2|4|60})",
    ],
    "decimal": [
        "(<decimal> {+|-|*|/|%} <decimal>)",
        "(<decimal> {+|-|*|/} <int>)",
        "{abs|ceil|floor|round|trunc|sign}(<decimal>)",
        "{round|trunc}(<decimal>, {0|1|2|-1})",
        "{round|trunc}(<literal>, {0|1|-1})",
        "<float>::numeric(20, {0|1|2})",
        "<decimal>::numeric(20, {0|1})",
        "(<int>::numeric / <int>)",
        "(<decimal> ^ 2)",
    ],
    "text": [
        "(<text> BARBAR <text>)",
        "(<text> BARBAR <int> {+|*} <int>)",
        "(<int> {+|*} <int> BARBAR <text>)",
        "(<text> BARBAR {<float>|<bool>|<date>})",
        "{upper|lower|initcap|reverse|btrim|ltrim|rtrim|trim}(<text>)",
        "{btrim|ltrim|rtrim|concat|nullif|coalesce|greatest|least}(<text>, <text>)",
        "trim({BOTH|LEADING|TRAILING} <text> FROM <text>)",
        "{left|right|repeat|lpad|rpad|substr}(<text>, <small>)",
        "{lpad|rpad}(<text>, <small>, <text>)",
        "substr(<text>, <small>, <small>)",
        "substring(<text> FROM <small> FOR <small>)",
        "substring(<text> FROM {<pattern>|'2'})",
        "overlay(<text> PLACING <text> FROM {1|2|5|20})",
        "overlay(<text> PLACING <text> FROM {1|2|5} FOR <small>)",
        "{replace|translate|concat_ws}(<text>, <text>, <text>)",
        "split_part(<text>, <text>, <small>)",
        "concat(<text>, {<int>|<float>|<bool>|<date>|<time>|<interval>})",
        "regexp_replace(<text>, <pattern>, '{-||[\\1]|\\&|$1}'{|, 'g'|, 'i'})",
        "(regexp_match(<text>, <pattern>))[{1|2}]",
        "array_to_string(string_to_array(<text>, <text>), '/')",
        "chr({65|246|8364})",
        "to_hex(<int>::bigint)",
        "{<int>|<float>|<decimal>|<bool>|<date>|<time>|<interval>}::text",
        "<text>::{varchar(2)|char}",
        f"to_char(<time>, '{FORMATS}')",
        "to_char(<interval>, 'HH24:MI:SS')",
    ],
    "time": [
        "(<time> {+|-} <interval>)",
        "(<date> {+|-} <interval>)",
        f"date_trunc('{UNITS}', <time>)",
        f"date_trunc('{UNITS}', <date>)",
        "date_bin('{15 minutes|1 day|7 days}', <time>, <time>)",
        "to_timestamp({<int>|<literal>})",
        "{greatest|least}(<time>, <time>)",
        "<date>::timestamp",
        "<time>::timestamp({0|3})",
        "(<time> AT TIME ZONE '{UTC|Asia/Tokyo|America/New_York}')",
        "to_timestamp('2026-02-03 04:05', 'YYYY-MM-DD HH24:MI')",
        "(<time> + make_interval({days|hours|months} => <small>))",
        "(<time> + '{1 day|01:30|-2 months 3 hours}')",
    ],
    "date": [
        "<time>::date",
        "(<date> {+|-} <small>)",
        "make_date(2024, {1|2|12}, {1|29})",
        "to_date('{03.02.26|03.02.69}', 'DD.MM.YY')",
    ],
    "interval": [
        "(<time> - <time>)",
        "(<interval> {+|-} <interval>)",
        "(<interval> {*|/} {2|3|1.5|(-2)})",
        "(- <interval>)",
        "{greatest|least}(<interval>, <interval>)",
    ],
    "bool": [
        *(f"(<{kind}> {COMPARE} <{kind}>)" for kind in ["int", "text", "time", "interval"]),
        f"(<int> {COMPARE} {{<literal>|<decimal>}})",
        f"(<date> {COMPARE} <time>)",
        f"((<int>, {{1|NULL::int}}) {COMPARE} (<int>, {{1|2|NULL::int}}))",
        "(<int> {|NOT} BETWEEN <int> AND <int>)",
        "(<int> {|NOT} IN (<int>, <int>{|, NULL}))",
        "(<int> {= ANY|<> ALL|> ANY|< ALL} (ARRAY[<int>, <int>{|, NULL}]))",
        "(<int> IS {|NOT} DISTINCT FROM <int>)",
        "(<text> {LIKE|ILIKE|NOT LIKE} '{a%|%C|_|a\\_c%|%ö%|}')",
        "(<text> {~|~*|!~} <pattern>)",
        "(<text> BARBAR <text> {LIKE|~|=} <text> BARBAR <text>)",
        "starts_with(<text>, <text>)",
        "({|NOT} <bool> {AND|OR} <bool> {AND|OR} <bool>)",
        "(<bool> IS {TRUE|NOT TRUE|FALSE|NULL|UNKNOWN})",
        "(<int> = <int> IS {TRUE|NULL})",
        "<int>::int::boolean",
        "'{t|yes|off|0}'::boolean",
    ],
}


def expand(rng, form, depth):
    """Returns an instance of `form` whose operands have at most `depth` levels of forms."""

    def operand(match):
        kind = match[1]
        if depth > 0 and kind in FORMS and rng.random() < 0.4:
            return expand(rng, rng.choice(FORMS[kind]), depth - 1)
        return rng.choice(LEAVES[kind].split("; "))

    form = re.sub(r"\{([^{}]*)\}", lambda choice: rng.choice(choice[1].split("|")), form)
    return re.sub(r"<([a-z]+)>", operand, form.replace("BAR", "|"))


def generate(rng, count):
    """Returns `count` different expressions. All forms are used about equally often."""
    forms = [form for of_kind in FORMS.values() for form in of_kind]
    expressions = {}
    while len(expressions) < count:
        expressions[expand(rng, rng.choice(forms), rng.randrange(3))] = None
    return list(expressions)


# The days around the clock changes of Berlin, New York and Lord Howe Island in 2026.
DAYS = ["03-07", "03-08", "03-28", "03-29", "03-30", "04-05", "10-24", "10-25", "11-01"]
CLOCKS = ["00:00", "01:30", "02:30", "08:00", "23:59:59.5"]
STEPS = ["1 day", "2 days", "1 month", "1 week", "24 hours", "90 minutes", "1 day 2 hours", "03:00"]
ZONES = ["UTC", "Asia/Tokyo", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe"]


def generate_sum(rng):
    """Returns a sum of a date or a timestamp with days, times and intervals, in other zones."""

    def start():
        day = f"2026-{rng.choice(DAYS)}"
        moment = f"{day} {rng.choice(CLOCKS)}"
        dates = [f"DATE '{day}'", f"(DATE '{day}' + 1)", "(time::date + 81)"]
        return rng.choice([*dates, f"TIMESTAMP '{moment}'", f"TIMESTAMPTZ '{moment}'"])

    value = start()
    for _ in range(rng.randrange(1, 4)):
        step = f"INTERVAL '{rng.choice(STEPS)}'"
        step = rng.choice([step, step, f"TIME '{rng.choice(CLOCKS)}'", f"n * {step}"])
        value = rng.choice([f"({value} + {step})", f"({value} - {step})", f"({step} + {value})"])
        if rng.random() < 0.5:
            value = f"({value} AT TIME ZONE '{rng.choice(ZONES)}')"
    return rng.choice([value, value, f"{value} - {start()}", f"{value} < {start()}"])


# The patterns of `to_timestamp`, and the same in `strftime` syntax.
DATE_FORMATS = {
    "YYYY-MM-DD": "%Y-%m-%d",
    "DD.MM.YY": "%d.%m.%y",
    "YYYYMMDD": "%Y%m%d",
    "Mon DD, YYYY": "%b %d, %Y",
    "YYYY DDD": "%Y %j",
    "YYYY-MM": "%Y-%m",
    "YYYY": "%Y",
}
TIME_FORMATS = [
    {"HH24": "%H", "HH12": "%I", "HH": "%I", "HH12 AM": "%I %p"},
    {"MI": "%M"},
    {"SS": "%S", "SS.US": "%S.%f"},
    {"TZH:TZM": "+05:30"},
]


def generate_conversion(rng):
    """Returns a call of `to_timestamp` whose format has any subset of the fields of a time."""
    day = datetime.datetime.fromisoformat(f"2026-{rng.choice(DAYS)}")
    moment = day + datetime.timedelta(microseconds=rng.randrange(86_400_000_000))
    groups = [DATE_FORMATS, *(group for group in TIME_FORMATS if rng.random() < 0.6)]
    patterns, fields = zip(*(rng.choice(list(group.items())) for group in groups), strict=True)
    return f"to_timestamp('{moment.strftime(' '.join(fields))}', '{' '.join(patterns)}')"
