"""`bench compare`: ingest, size and queries against other databases. See `main`."""
