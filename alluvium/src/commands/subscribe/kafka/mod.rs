//! The Kafka subscriber (decision 0061).
//!
//! Each round stores the fetched records and then their offsets, while the next records are
//! fetched. After a crash the last round is repeated, which writes the same rows again.

mod offsets;
mod route;
mod status;
mod writer;

use std::collections::HashSet;
use std::time::Duration;

use futures::{StreamExt, TryFutureExt, TryStreamExt};
use kafka::{Brokers, Consumer, Event, KafkaUrl, Sasl, Security};

use self::offsets::OffsetTable;
use self::route::Route;
use self::status::Status;
use self::writer::Writer;
use super::args::{CERTIFICATE_HINT, SubscribeArgs};
use crate::exit::ExitError;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Reads all topics until one of them fails permanently.
pub(super) async fn subscribe(url: &KafkaUrl, args: &SubscribeArgs) -> anyhow::Result<()> {
    let routes: Vec<Route> = args.topics()?;
    let mut seen = HashSet::new();
    if let Some(route) = routes
        .iter()
        .find(|r| !seen.insert((&r.topic, &r.database, &r.table)))
    {
        let problem = format!(
            "topic '{}' has the same target twice: remove one --topic",
            route.topic
        );
        return Err(ExitError::Usage(problem).into());
    }

    let security = Security {
        tls: url.uses_tls.then(|| args.broker_tls()).transpose()?,
        sasl: (!url.username.is_empty()).then(|| Sasl {
            mechanism: args
                .sasl_mechanism
                .as_deref()
                .unwrap_or("plain")
                .to_uppercase(),
            username: url.username.clone(),
            password: args
                .broker_password
                .as_ref()
                .unwrap_or(&url.password)
                .clone(),
        }),
    };
    let copy = |route| copy_topic(args, route, Brokers::new(url, security.clone()));
    futures::stream::iter(&routes)
        .map(Ok)
        .try_for_each_concurrent(None, copy)
        .await
}

async fn copy_topic(
    args: &SubscribeArgs,
    route: &Route,
    mut brokers: Brokers,
) -> anyhow::Result<()> {
    let status = Status::new(&route.topic, &args.broker);
    let cluster_id = loop {
        match brokers.cluster_id().await {
            Ok(id) => break id,
            Err(error) if error.is_transient() => status.report_event(Event::Retrying(error)),
            Err(error) => return Err(explain(route, &error)),
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    };

    let mut client = args.server.client()?;
    client.db.clone_from(&route.database);
    let writer = Writer::new(&client, route, &status);
    let mut offsets = OffsetTable::open(&client, route, cluster_id).await?;
    let mut consumer = Consumer::new(
        brokers,
        &route.topic,
        args.partitions.clone().unwrap_or_default(),
        offsets.load().await?,
        |event| status.report_event(event),
    );

    let mut fetched = Vec::new();
    loop {
        let store = async {
            let rejected = writer.write_all(&fetched).await?;
            offsets.commit(&fetched, rejected).await
        };
        // A failed fetch must not cancel the write of the records before it.
        let (stored, next) = tokio::join!(store, consumer.poll().map_err(|e| explain(route, &e)));
        stored?;
        status.report_progress(&fetched);
        fetched = next?;
    }
}

/// Adds the topic, the remedy and the exit code to a permanent error.
fn explain(route: &Route, error: &kafka::Error) -> anyhow::Error {
    let reason = format!("could not read topic '{}': {error}", route.topic);
    let with_hint = |hint: &str| format!("{reason}\n  hint: {hint}");
    anyhow::Error::new(match error {
        kafka::Error::Connection { .. } => ExitError::Unreachable(with_hint(CERTIFICATE_HINT)),
        kafka::Error::Authentication(_) => ExitError::Unreachable(with_hint(
            "check the user in the URL, ALLUVIUM_BROKER_PASSWORD and --sasl-mechanism",
        )),
        kafka::Error::Unreadable { .. } => ExitError::Failed(with_hint(
            "to skip it, raise next_offset and clear leader_epoch in the table kafka_offsets",
        )),
        _ => ExitError::Failed(reason),
    })
}
