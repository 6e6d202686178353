//! Comparisons of several servers under the same load.
//!
//! [`builds`] compares the write paths of alluvium binaries. `bench compare` compares alluvium with
//! other databases. It is the Python program in this folder, because its oracle is DuckDB's Python
//! package. It sends lines through `bench load`, the load generator of all other cases.
//!
//! | File | Purpose |
//! |---|---|
//! | `main.py`, `command_line.py`, `progress.py` | Command line and progress |
//! | `install.py` | Installs the peers from package registries |
//! | `suites.py`, `trucks.py` | The data of each suite |
//! | `queries.py`, `dashboard_queries.py`, `iot_queries.py` | The queries in each dialect |
//! | `server.py`, `engines.py` | Starts, queries and stops the servers |
//! | `oracle.py` | DuckDB, and the comparison of results |
//! | `measure.py` | Runs one suite |
//! | `goals.py`, `charts.py`, `report.py` | Ratios, charts and report files |

mod builds;

pub(crate) use builds::compare;
