//! `alluvium subscribe`: stores the messages of an existing MQTT broker or Kafka cluster.
//!
//! The command has no local state and may be killed at any time.

mod args;
mod kafka;
mod mqtt;
mod report;
mod retry;

use self::args::Broker;
pub(crate) use self::args::SubscribeArgs;
use super::ShutdownSignals;

/// Runs until SIGINT or SIGTERM, which is its normal end.
pub(crate) async fn run(args: SubscribeArgs) -> anyhow::Result<()> {
    args.check_flags()?;
    let subscribe = async {
        match &args.broker {
            Broker::Mqtt(url) => mqtt::subscribe(url, &args).await,
            Broker::Kafka(url) => kafka::subscribe(url, &args).await,
        }
    };

    let mut signals = ShutdownSignals::install()?;
    tokio::select! {
        result = subscribe => result,
        _ = signals.next() => Ok(()),
    }
}
