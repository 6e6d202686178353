//! Replaces the C library's `clock_gettime` with the simulated time.
//!
//! turmoil controls only tokio's clock. Libraries such as `h2`, and the `storage` crate, read the
//! system's, so the speed of the machine would decide when their delays expire. The method is that
//! of the `madsim` crate.

#![allow(unsafe_code, reason = "overrides a C function")]

use std::cell::Cell;
use std::time::Duration;

use libc::{c_int, clockid_t, timespec};

/// What every clock reads when a simulation starts.
const START: Duration = Duration::from_secs(1_700_000_000);

thread_local! {
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Stops the clocks of the calling thread at `elapsed` after the start of the simulation.
pub(crate) fn set_elapsed(elapsed: Duration) {
    ELAPSED.set(Some(elapsed));
}

/// # Safety
///
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let Some(elapsed) = ELAPSED.get() else {
        // SAFETY: The caller guarantees it, as `clock_gettime(2)` requires.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };

    let now = START + elapsed;
    let now = timespec {
        tv_sec: now.as_secs() as _,
        tv_nsec: now.subsec_nanos().into(),
    };
    // SAFETY: As above.
    unsafe { time.write(now) };
    0
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn standard_library_reads_the_simulated_time() {
        let hour = Duration::from_secs(3_600);
        let simulation = std::thread::spawn(move || {
            set_elapsed(Duration::ZERO);
            let start = Instant::now();
            set_elapsed(hour);
            start.elapsed()
        });
        assert_eq!(simulation.join().unwrap(), hour);
    }
}
