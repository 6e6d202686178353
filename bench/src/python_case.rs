//! The cases that a script in `tests/python` measures.
//!
//! They need DuckDB or real client libraries, which are dependencies of the Python tests only.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

const SCRIPT_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/python");
const HINT: &str =
    "set PYTHON to an interpreter that has the packages of tests/python/requirements.txt";

/// Runs `measure_<case>.py` and returns the times and ratios that it prints. `dir` receives the
/// data directory.
pub(crate) fn run(case: &str, binary: &Path, dir: &Path) -> Result<Value> {
    let script = format!("{SCRIPT_DIR}/measure_{case}.py");
    let python = std::env::var_os("PYTHON").unwrap_or_else(|| "python3".into());
    let output = Command::new(python)
        .args(["-B", script.as_str(), "--binary"])
        .arg(binary)
        .arg("--dir")
        .arg(dir)
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("could not start Python: {HINT}"))?;
    ensure!(output.status.success(), "{script} failed: {HINT}");
    Ok(serde_json::from_slice(&output.stdout)?)
}
