//! What a user of the command line may rely on: names, exit codes, what goes to which stream, what survives a kill.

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
