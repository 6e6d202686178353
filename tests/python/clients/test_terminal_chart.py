"""Tests `alluvium sql --format chart`."""


def test_chart_draws_each_series_and_explains_unsuitable_results(server):
    def chart(sql):
        return server.run("sql", "--url", server.url, "--format", "chart", sql)

    def chart_of(*values):
        rows = ", ".join(f"({index}, {value})" for index, value in enumerate(values))
        return chart(f"SELECT to_timestamp(n) AS time, v FROM (VALUES {rows}) t(n, v)")

    body = "m,id=up v=0 0\nm,id=up v=10 60\nm,id=flat v=71.5 0\nm,id=flat v=71.5 60"
    assert server.request("/write", body, precision="s")[0] == 204
    up, flat = chart("SELECT time, id, v FROM m ORDER BY id DESC").stdout.strip().split("\n\n")
    title, *plot, axis = up.splitlines()
    assert title == "v · up  (min 0, max 10)"
    assert [float(line.split()[0]) for line in plot] == list(range(10, -1, -1))
    # A rising line ends further left on each lower row.
    lengths = [len(line) for line in plot]
    assert lengths == sorted(set(lengths), reverse=True) and lengths[0] <= 80
    assert axis.split() == ["1970-01-01", "00:00:00", "1970-01-01", "00:01:00"]
    assert [line.split()[0] for line in flat.splitlines() if "──" in line] == ["71.50"]

    for values in [
        (1,),
        (1e18, 1e18 + 256),
        (-1.7e308, 1.7e308),
        (0, 5e-324),
        (1, "'NaN'::double"),
    ]:
        result = chart_of(*values)
        assert result.returncode == 0 and "┼" in result.stdout, (values, result)
    assert chart("SELECT time, v FROM m WHERE v < 0").stdout == "no values to draw\n"
    result = chart("SELECT id FROM m")
    assert result.returncode == 1 and "needs a timestamp column" in result.stderr
