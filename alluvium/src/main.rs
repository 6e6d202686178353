//! Entry point of the `alluvium` binary, which contains both the server and the CLI.

use std::process::ExitCode;

use server::os::sys::TrackingAllocator;
use workspace_hack as _;

#[global_allocator]
static ALLOCATOR: TrackingAllocator = TrackingAllocator;

fn main() -> ExitCode {
    alluvium::commands::run(std::env::args_os().collect())
}
