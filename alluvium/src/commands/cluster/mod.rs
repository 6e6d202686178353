//! `alluvium cluster dev|status|move|split|drain|hand-over|recover`: the local development cluster,
//! and administration of a running cluster.

mod dev;
mod live;
mod members;
mod operate;
mod running;

use clap::{Args, Subcommand};

#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  alluvium cluster dev                        run 3 ingest, 3 storage and 3 \
         query nodes locally\n  alluvium cluster dev --restart storage-2    restart a killed node \
         from another terminal\n  alluvium cluster status\n  alluvium cluster move 3 storage-2\n  \
         alluvium cluster split 3 --wait\n  alluvium cluster drain storage-3 --wait"
)]
pub(super) struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Run a local development cluster, one process per node, until Ctrl-C
    Dev(dev::DevArgs),
    /// Show the status of all nodes and shards
    Status(operate::StatusArgs),
    /// Move a shard replica to a node, or transfer leadership to an existing replica
    Move(operate::MoveArgs),
    /// Split a shard into two shards that can be placed on different nodes
    Split(operate::SplitArgs),
    /// Move all replicas off a node before decommissioning it
    Drain(operate::DrainArgs),
    /// Transfer leadership away from a node before restarting it
    HandOver(operate::HandOverArgs),
    /// Recover a shard or the metadata group after permanent loss of quorum (may lose data)
    Recover(operate::RecoverArgs),
}

pub(super) fn run(args: ClusterArgs) -> anyhow::Result<()> {
    // Use a single-threaded runtime: the parent-death signal fires when the thread that spawned a
    // child exits, so nodes must be spawned on the main thread.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(async {
        match args.command {
            ClusterCommand::Dev(args) => dev::run(args).await,
            ClusterCommand::Status(args) => super::interruptible(operate::status(args)).await,
            ClusterCommand::Move(args) => super::interruptible(operate::move_shard(args)).await,
            ClusterCommand::Split(args) => super::interruptible(operate::split(args)).await,
            ClusterCommand::Drain(args) => super::interruptible(operate::drain(args)).await,
            ClusterCommand::HandOver(args) => super::interruptible(operate::hand_over(args)).await,
            ClusterCommand::Recover(args) => super::interruptible(operate::recover(args)).await,
        }
    });
    // Do not wait for a terminal write that may still be blocked.
    runtime.shutdown_background();
    result
}
