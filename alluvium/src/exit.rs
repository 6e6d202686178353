//! Process exit codes. Scripts rely on these values.
//!
//! | Code | Meaning |
//! |---|---|
//! | 0 | success |
//! | 1 | failure, or corruption found |
//! | 2 | usage error: invalid flag, setting or configuration file |
//! | 3 | server unreachable |
//! | 4 | partial success |
//! | 130 | interrupted by Ctrl-C or SIGTERM |
//!
//! A broken pipe (`| head`) is not a failure: the command exits silently with 0. The exceptions are
//! `write` and `simulate`, which run to completion and exit with their normal code.

use std::fmt;

/// Command error with a specific exit code. Errors of other types exit with code 1 by default.
#[derive(Debug)]
pub enum ExitError {
    /// Invalid flag, setting or configuration file.
    Usage(String),
    /// The server could not be reached.
    Unreachable(String),
    /// The command succeeded only in part. The details have already been printed.
    Partial(String),
    /// The command failed or found corruption. The details have already been printed.
    Failed(String),
    /// The command was interrupted by Ctrl-C or SIGTERM.
    Interrupted,
}

impl ExitError {
    /// Returns the process exit code.
    pub fn code(&self) -> u8 {
        match self {
            ExitError::Failed(_) => 1,
            ExitError::Usage(_) => 2,
            ExitError::Unreachable(_) => 3,
            ExitError::Partial(_) => 4,
            ExitError::Interrupted => 130,
        }
    }
}

impl fmt::Display for ExitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExitError::Usage(message)
            | ExitError::Unreachable(message)
            | ExitError::Partial(message)
            | ExitError::Failed(message) => f.write_str(message),
            ExitError::Interrupted => f.write_str("interrupted"),
        }
    }
}

impl std::error::Error for ExitError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_match_the_documented_values() {
        let codes = [
            ExitError::Failed(String::new()),
            ExitError::Usage(String::new()),
            ExitError::Unreachable(String::new()),
            ExitError::Partial(String::new()),
            ExitError::Interrupted,
        ]
        .map(|e| e.code());
        assert_eq!(codes, [1, 2, 3, 4, 130]);
    }
}
