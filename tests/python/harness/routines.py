"""Lists a server's window and aggregate functions, so that a test can prove that it has all."""

# Each of these is a second name of another function.
ALIASES = {"covar", "mean", "percentile_cont", "stddev", "var", "var_population", "var_sample"}


def list_functions(server):
    rows = server.sql(
        "SELECT routine_name FROM information_schema.routines "
        "WHERE function_type IN ('AGGREGATE', 'WINDOW')"
    )
    # The names with a period or a space are internal.
    return {row["routine_name"] for row in rows if row["routine_name"].isidentifier()} - ALIASES
