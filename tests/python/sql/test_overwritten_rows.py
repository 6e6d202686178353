"""Tests the metric of the rows that flushes find overwritten."""

METRIC = "alluvium_flush_overwritten_rows_total"


def test_flush_counts_overwritten_rows_except_in_attribute_tables(node):
    node.sql("FLUSH")
    before = node.metric(METRIC)
    node.sql("CREATE ATTRIBUTE TABLE owners (device_id TAG, name TEXT)", "home")
    for version in range(4):
        node.write("home", f"car,device_id=a kmh={version} 1\ncar,device_id=b kmh=1 {version}")
        node.sql(f"INSERT INTO owners (device_id, name) VALUES ('a', 'owner {version}')", "home")

    for _ in range(2):
        node.sql("FLUSH")
        assert node.metric(METRIC) - before == 3
