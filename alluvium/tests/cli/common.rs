//! Helpers that run the `alluvium` binary as a user would. They never sleep: a node is ready once
//! it logs `ready`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

/// A node is killed if it does not log the expected text within this time.
const LOG_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns a command for the binary with all inherited `ALLUVIUM_*` variables removed.
pub(crate) fn alluvium(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_alluvium"));
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ALLUVIUM_"))
    {
        command.env_remove(name);
    }
    command
        .args(arguments)
        .stdin(Stdio::null())
        .env("NO_COLOR", "1");
    command
}

/// Runs a command to completion.
pub(crate) fn run(arguments: &[&str]) -> CommandOutput {
    CommandOutput::from_output(
        &alluvium(arguments)
            .output()
            .expect("failed to run the binary"),
    )
}

/// Runs a command to completion with `input` on stdin.
pub(crate) fn run_with_input(arguments: &[&str], input: &str) -> CommandOutput {
    let mut child = alluvium(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to run the binary");
    child
        .stdin
        .take()
        .expect("piped")
        .write_all(input.as_bytes())
        .expect("failed to write to stdin");
    CommandOutput::from_output(
        &child
            .wait_with_output()
            .expect("failed to wait for the process"),
    )
}

/// Exit code and output of a finished command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl CommandOutput {
    pub(crate) fn from_output(output: &Output) -> CommandOutput {
        CommandOutput {
            code: output
                .status
                .code()
                .expect("the process was killed by a signal"),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Asserts that the command succeeded and returns its stdout.
    #[track_caller]
    pub(crate) fn expect_success(self) -> String {
        assert_eq!(self.code, 0, "{self:#?}");
        self.stdout
    }
}

/// Returns an address that must be known before its node starts, or be kept when it restarts. Its
/// host belongs to this call alone, so that no other call or test can take the port meanwhile.
pub(crate) fn private_address() -> String {
    static NEXT_HOST: AtomicU8 = AtomicU8::new(2);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let host = Ipv4Addr::new(127, high, low, NEXT_HOST.fetch_add(1, Ordering::Relaxed));
    let listener = std::net::TcpListener::bind((host, 0)).expect("a free port");
    listener.local_addr().expect("an address").to_string()
}

/// A node process that listens on a free port.
pub(crate) struct RunningNode {
    child: Child,
    stderr: BufReader<std::process::ChildStderr>,
    pub(crate) data_dir: PathBuf,
    /// Base URL, `http://127.0.0.1:PORT` or the `https` equivalent.
    pub(crate) url: String,
    /// Log output read from stderr so far.
    pub(crate) log: String,
}

impl RunningNode {
    /// Starts a node and waits until it logs `ready`.
    pub(crate) fn start(data_dir: &Path, extra_args: &[&str]) -> RunningNode {
        let dir = data_dir.to_str().expect("a UTF-8 path");
        let mut arguments = vec![
            "serve",
            "--data-dir",
            dir,
            "--listen",
            "127.0.0.1:0",
            "--shards",
            "2",
        ];
        arguments.extend(extra_args);
        RunningNode::from_command(alluvium(&arguments), data_dir)
    }

    /// Starts a node with a custom command and waits until it logs `ready`.
    pub(crate) fn from_command(command: Command, data_dir: &Path) -> RunningNode {
        let mut node = RunningNode::spawn(command, data_dir);
        node.wait_for_log("ready");
        let line = node.log.lines().last().expect("the log is not empty");
        let at = line
            .find("http://")
            .or_else(|| line.find("https://"))
            .unwrap_or_else(|| panic!("no address in {line:?}"));
        node.url = line[at..]
            .split([' ', '"'])
            .next()
            .expect("split yields at least one item")
            .to_owned();
        node
    }

    /// Starts a node without waiting for it to be ready. `url` is left empty.
    pub(crate) fn spawn(mut command: Command, data_dir: &Path) -> RunningNode {
        let mut child = command
            .stderr(Stdio::piped())
            .spawn()
            .expect("failed to run the binary");
        let stderr = BufReader::new(child.stderr.take().expect("piped"));
        RunningNode {
            child,
            stderr,
            data_dir: data_dir.to_owned(),
            url: String::new(),
            log: String::new(),
        }
    }

    /// Waits until the log contains `expected`.
    pub(crate) fn wait_for_log(&mut self, expected: &str) {
        let pid = rustix::process::Pid::from_child(&self.child);
        let (_watchdog_guard, done) = sync_channel::<()>(0);
        std::thread::spawn(move || {
            if done.recv_timeout(LOG_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        });
        while !self.log.contains(expected) {
            let bytes_read = self
                .stderr
                .read_line(&mut self.log)
                .expect("the log is UTF-8");
            assert_ne!(
                bytes_read, 0,
                "the node never logged {expected:?}:\n{}",
                self.log
            );
        }
    }

    /// Prints the rest of the log, which a failed test shows. An unread log would block the
    /// node once it has filled its pipe.
    pub(crate) fn forward_log(&mut self) {
        let stderr = self.stderr.get_ref().as_fd().try_clone_to_owned();
        let stderr = std::fs::File::from(stderr.expect("a free file descriptor"));
        std::thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                eprintln!("{line}");
            }
        });
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGTERM and returns the exit status and the remaining log output.
    pub(crate) fn terminate(mut self) -> (ExitStatus, String) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)
            .expect("failed to signal the process");
        let mut rest = String::new();
        self.stderr
            .read_to_string(&mut rest)
            .expect("the log is UTF-8");
        (
            self.child.wait().expect("failed to wait for completion"),
            rest,
        )
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(mut self) {
        self.child.kill().expect("failed to signal the process");
        self.child.wait().expect("failed to wait for completion");
    }

    /// Runs a client command against this node.
    pub(crate) fn run_client(&self, arguments: &[&str]) -> CommandOutput {
        let (command, rest) = arguments.split_first().expect("a command");
        let mut all = vec![*command, "--url", &self.url];
        all.extend(rest);
        run(&all)
    }

    /// Writes `lines` and asserts that all of them were stored.
    #[track_caller]
    pub(crate) fn write(&self, lines: &str) {
        let result = run_with_input(&["write", "--url", &self.url], lines);
        assert_eq!(result.code, 0, "{result:#?}");
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        // Do not leak the process if the test fails.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
