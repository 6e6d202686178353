//! End-to-end tests of the command-line interface: command names, exit codes, use of stdout and
//! stderr, and durability across `SIGKILL`.

mod fleets;
mod memory;
mod nodes;
#[path = "../program/mod.rs"]
mod program;
mod rows;
mod usage;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use program::{RunningNode, alluvium, run, run_with_input};
