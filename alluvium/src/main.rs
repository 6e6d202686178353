//! `alluvium`: one program for the server and everything that talks to it.

use std::process::ExitCode;

use alluvium::system::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    alluvium::commands::run(std::env::args_os().collect())
}
