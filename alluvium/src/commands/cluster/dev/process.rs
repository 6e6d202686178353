//! Child process of one development cluster node: liveness, readiness and shutdown.

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio::process::Child;

use super::dashboard::{ProcessState, client_for};
use super::topology::Member;
use crate::exit::ExitError;

/// Time allowed for a graceful shutdown (leadership transfer, drain and close) before the node is
/// killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout of one request to `/ready`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of trailing log lines shown when a node fails to start.
const LOG_TAIL_LINES: usize = 12;

/// A development cluster node and its child process.
pub(crate) struct NodeProcess {
    pub(crate) member: Member,
    pub(crate) child: Option<Child>,
    pub(crate) exit_status: Option<ExitStatus>,
}

impl NodeProcess {
    pub(crate) fn state(&self) -> ProcessState {
        match self.exit_status {
            Some(status) => ProcessState::Exited(describe_exit(status)),
            None => ProcessState::Running,
        }
    }

    /// Returns whether the process has exited since the previous call.
    pub(crate) fn poll_exited(&mut self) -> anyhow::Result<bool> {
        let Some(child) = &mut self.child else {
            return Ok(false);
        };
        if let Some(status) = child.try_wait()? {
            self.child = None;
            self.exit_status = Some(status);
            return Ok(true);
        }
        Ok(false)
    }

    /// Returns whether the current process has written its `node.json`. Fails if the process has
    /// exited.
    pub(crate) fn has_started(&mut self) -> anyhow::Result<bool> {
        #[derive(Deserialize)]
        struct NodeFile {
            pid: u32,
        }
        if self.poll_exited()? || self.child.is_none() {
            let exit_description = self.exit_status.map(describe_exit).unwrap_or_default();
            let log = std::fs::read_to_string(&self.member.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let log_tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n  ");
            return Err(ExitError::Failed(format!(
                "{} {exit_description} before it was ready; last lines of {}:\n  {log_tail}",
                self.member.id,
                self.member.log.display()
            ))
            .into());
        }
        let file = File::open(self.member.data_dir.join("node.json")).ok();
        Ok(file
            .and_then(|file| serde_json::from_reader::<_, NodeFile>(file).ok())
            .is_some_and(|node| node.pid == self.member.pid))
    }

    /// Returns whether `/ready` succeeds. A node that has started may still be catching up.
    pub(crate) async fn is_ready(&self) -> bool {
        let Some(client) = client_for(&self.member) else {
            return false;
        };
        matches!(
            tokio::time::timeout(PROBE_TIMEOUT, client.get("/ready")).await,
            Ok(Ok(_))
        )
    }

    /// Returns whether the node accepts connections, which it does while it is still starting.
    pub(crate) async fn is_listening(&self) -> bool {
        TcpStream::connect(&self.member.http).await.is_ok()
    }

    /// Sends SIGTERM and waits for the process to exit. Kills it after `SHUTDOWN_TIMEOUT`.
    pub(crate) async fn stop(&mut self) {
        let Some(mut child) = self.child.take() else {
            return;
        };
        if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            // The process may have exited already.
            let _ = kill_process(pid, Signal::TERM);
        }
        let exit_status = match tokio::time::timeout(SHUTDOWN_TIMEOUT, child.wait()).await {
            Ok(exit_status) => exit_status,
            Err(_) => {
                let _ = child.start_kill();
                child.wait().await
            }
        };
        self.exit_status = exit_status.ok();
    }
}

/// Describes an exit status as a verb phrase, such as "was killed".
pub(crate) fn describe_exit(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(9), _) => "was killed".to_owned(),
        (Some(signal), _) => format!("was terminated by signal {signal}"),
        (None, Some(0)) => "stopped".to_owned(),
        (None, code) => format!("failed with exit code {}", code.unwrap_or(-1)),
    }
}
