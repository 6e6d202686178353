"""Tests the PostgreSQL catalog with the tools that read it."""


def test_created_table_is_listed(postgres):
    postgres.create_table("t", "time TIMESTAMPTZ, h TAG, v DOUBLE PRECISION")
    with postgres.connect() as connection:
        sql = "SELECT tablename FROM pg_tables WHERE tablename = 't'"
        assert connection.execute(sql).fetchall() == [("t",)]
