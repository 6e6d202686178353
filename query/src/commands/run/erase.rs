//! `ERASE DEVICE` (decision 0034).

use super::CommandContext;
use crate::Result;
use crate::commands::syntax::erase::{DeviceId, Erase};
use crate::error::Error;
use crate::execution::describe::describe_command;
use crate::execution::outcome::CommandOutcome;
use crate::execution::output::PlanOutput;
use crate::execution::side_effects::Progress;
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
