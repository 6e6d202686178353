//! Preserves keyboard input that is typed between prompts.
//!
//! By default the terminal would echo it between the result rows and translate Enter to a line
//! feed, so that the prompt would run only the first of several lines. Ctrl-C still interrupts.

use rustix::termios::{InputModes, LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

/// Guard that disables echo, line buffering and newline translation until it is dropped.
pub(super) struct TypeAheadGuard {
    original: Termios,
}

impl TypeAheadGuard {
    /// Changes the terminal modes. Returns `None` if stdin is not a terminal.
    pub(super) fn new() -> Option<TypeAheadGuard> {
        let original = tcgetattr(std::io::stdin()).ok()?;
        let mut modes = original.clone();
        modes.input_modes.remove(InputModes::ICRNL);
        modes
            .local_modes
            .remove(LocalModes::ICANON | LocalModes::ECHO);
        tcsetattr(std::io::stdin(), OptionalActions::Now, &modes).ok()?;
        Some(TypeAheadGuard { original })
    }
}

impl Drop for TypeAheadGuard {
    fn drop(&mut self) {
        // The terminal may be closed.
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &self.original);
    }
}
