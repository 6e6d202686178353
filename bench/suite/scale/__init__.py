"""`bench scale`: cost as nodes, devices, days, shards and tables grow. See `main`."""
