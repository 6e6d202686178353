"""The suite `wide`: ordinary telemetry queries of seven families, on two fleets. See `measure`."""
