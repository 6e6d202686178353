//! `ERASE DEVICE`, and the removal of erased ids from the engine's memory (decision 0034).

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use cluster::{ErasedDevices, ErasureListener};
use model::DatabaseId;

use super::Executor;
use super::describe::describe_command;
use super::output::PlanOutput;
use super::side_effects::Progress;
use crate::Result;
use crate::commands::erase::{DeviceId, Erase};
use crate::error::Error;
use crate::execution::command::CommandContext;
use crate::execution::outcome::CommandOutcome;
use crate::options::Parameter;

impl CommandContext<'_> {
    /// Starts the erasure and returns its id. The erasure continues if the statement is cancelled.
    pub(super) async fn run_erase(&self, erase: &Erase) -> Result<PlanOutput> {
        if self.options.describe_only {
            return Ok(describe_command(&CommandOutcome::JobId(0), Vec::new()));
        }
        let mut devices = Vec::with_capacity(erase.devices.len());
        for device in &erase.devices {
            devices.push(self.resolve_device(device)?);
        }
        self.side_effects.set(Progress::Started);
        let erasures = self.cluster.erasure_service();
        let id = erasures.erase(self.database, &devices).await?;
        if erase.should_wait {
            erasures.wait(id).await?;
        }
        Ok(CommandOutcome::JobId(id as i64).into())
    }

    pub(super) fn resolve_device(&self, device: &DeviceId) -> Result<String> {
        let name = match device {
            DeviceId::Literal(id) => return Ok(id.clone()),
            DeviceId::Parameter(name) => name,
        };
        match self.options.parameters.get(name) {
            Some(Parameter::Text(id)) => Ok(id.clone()),
            _ => Err(Error::sql(format!(
                "parameter ${name} is not a device id: bind a string to it"
            ))),
        }
    }
}

impl ErasureListener for Executor {
    fn forget_devices(&self, _databases: &BTreeSet<DatabaseId>, devices: &Arc<ErasedDevices>) {
        // A statement can name the tables of any database.
        self.registry.redact_devices(devices);
        self.plan_cache.clear();
        self.sessions.clear_page_cache();
    }

    fn has_temporary_files(&self) -> bool {
        has_files(&self.options.spill_dir)
    }
}

/// Returns whether there is a file at any depth below `dir`.
fn has_files(dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.path().is_file() || has_files(&entry.path()))
}
