"""All benchmark cases. The `bench` binary starts this package, and generates its write load.

| Module | Purpose |
|---|---|
| `__main__`, `cases` | The command line, and the registry of all cases |
| `cases.*`, `compare`, `scale` | The cases |
| `context`, `options` | The definition of a case, its flags, and its binaries and directories |
| `server`, `node` | Starts, loads, queries and observes servers and clusters |
| `fleet`, `phones` | Files of lines, and the table of simulated phones |
| `timing` | Interleaved rounds and their statistics |
| `contestants`, `report`, `svg`, `progress` | Output |
| `install`, `process` | Installs and runs other programs |
"""
