//! `alluvium tail`: prints the rows of a table as they are written.

use std::time::Duration;

use clap::Args;
use client::{Body, Client, Error, next_frame};
use http::{Method, header};
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

use super::connection::ServerArgs;
use super::{interruptible, print_line};
use crate::output::table::escape_control_chars;

/// Silence after which the server counts as lost. It sends a comment every ten seconds.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  alluvium tail --db home phone
  alluvium tail --db home phone --tag device_id=p1 | jq .battery

Each row is one line of JSON. Where rows may be missing, a line that starts with 'gap' goes to stderr.
A lost connection is opened again.";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(super) struct TailArgs {
    /// Table name
    #[arg(value_name = "TABLE", required_unless_present = "table")]
    name: Option<String>,

    /// Table name, as in 'alluvium write'
    #[arg(long, value_name = "TABLE", conflicts_with = "name")]
    table: Option<String>,

    /// Print only rows with this tag value; repeat it for further tags, or for alternative values
    #[arg(long, value_name = "NAME=VALUE")]
    tag: Vec<String>,

    #[command(flatten)]
    server: ServerArgs,
}

/// Prints rows until a signal arrives or the server refuses the subscription.
pub(super) async fn run(args: TailArgs) -> anyhow::Result<()> {
    let client = args.server.client()?;
    let table = args.name.or(args.table).unwrap_or_default();
    let mut parameters = vec![("db", client.db.as_str()), ("table", &table)];
    parameters.extend(args.tag.iter().map(|tag| ("tag", tag.as_str())));

    interruptible(async {
        let mut events = subscribe(&client, &parameters).await?;
        report(&format!("waiting for rows of {table}"))?;
        loop {
            print_events(events).await?;
            report("gap: the connection was closed; reconnecting")?;
            events = resubscribe(&client, &parameters).await?;
            report("gap: reconnected")?;
        }
    })
    .await
}

async fn subscribe(client: &Client, parameters: &[(&str, &str)]) -> Result<Body, Error> {
    let lost = |reason: &str| Error::ConnectionLost {
        url: client.url().to_owned(),
        reason: reason.to_owned(),
    };
    let request = client.send(Method::GET, "/api/v1/tail", parameters, &[], "");
    let response = timeout(SILENCE_TIMEOUT, request)
        .await
        .map_err(|_| lost("no response"))??;

    let content_type = response.headers().get(header::CONTENT_TYPE);
    if !content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream")) {
        return Err(lost(
            "the response is not an event stream; check that --url points to an alluvium node",
        ));
    }
    Ok(response.into_body())
}

/// Subscribes again, and retries for as long as the server is unavailable.
async fn resubscribe(client: &Client, parameters: &[(&str, &str)]) -> Result<Body, Error> {
    loop {
        sleep(RECONNECT_INTERVAL).await;
        match subscribe(client, parameters).await {
            Err(Error::Unreachable { .. } | Error::ConnectionLost { .. }) => {}
            Err(Error::Rejected(response)) if response.status.is_server_error() => {}
            result => return result,
        }
    }
}

/// Prints the Server-Sent Events of `body` until it ends, fails or falls silent.
async fn print_events(mut body: Body) -> anyhow::Result<()> {
    let mut stdout = tokio::io::stdout();
    let mut input = Vec::new();
    let mut is_gap = false;

    while let Ok(Ok(Some(frame))) = timeout(SILENCE_TIMEOUT, next_frame(&mut body)).await {
        input.extend_from_slice(&frame.into_data().unwrap_or_default());
        let Some(end) = input.iter().rposition(|byte| *byte == b'\n') else {
            continue;
        };

        let mut rows = Vec::new();
        for line in input[..=end].split_inclusive(|byte| *byte == b'\n') {
            match line.strip_prefix(b"data: ") {
                Some(data) if is_gap => {
                    let gap: serde_json::Value = serde_json::from_slice(data)?;
                    report(&format!(
                        "gap: {}",
                        gap["reason"].as_str().unwrap_or_default()
                    ))?;
                }
                Some(row) => rows.extend_from_slice(row),
                None => is_gap = line == b"event: gap\n",
            }
        }
        input.drain(..=end);

        stdout.write_all(&rows).await?;
        stdout.flush().await?;
    }
    Ok(())
}

fn report(message: &str) -> std::io::Result<()> {
    print_line(std::io::stderr(), &escape_control_chars(message))
}
