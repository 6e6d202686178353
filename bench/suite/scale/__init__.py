"""`bench scale`: cost as devices, days, shards and tables grow. See `main`."""
