//! End-to-end tests of the command-line interface: command names, exit codes, use of stdout and
//! stderr, authentication, TLS, trace export, and durability across `SIGKILL`.

mod auth;
mod common;
mod demo;
mod memory;
mod nodes;
mod scripts;
mod simulate;
mod tls;
mod traces;
mod usage;
mod write_and_sql;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use common::{RunningNode, alluvium, private_address, run, run_with_input};
