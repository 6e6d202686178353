//! `alluvium subscribe`: stores the messages of an existing MQTT broker or Kafka cluster.

use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use clap::Args;
use client::{CertificateProblem, MqttUrl};
use model::Timestamp;
use subscribe::kafka::protocol::{KafkaUrl, PartitionSet, Sasl, Security};
use subscribe::kafka::{self, KafkaSource, Route};
use subscribe::mqtt::{self, MqttSource, TopicFilters};
use subscribe::{BrokerError, Destination};

use crate::commands::connection::ConnectionArgs;
use crate::commands::{ShutdownSignals, now_ns, print_line, random_run_id};
use crate::exit::ExitError;
use crate::output::table::escape_control_chars;

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    alluvium subscribe mqtt://hub --topic 'tele/{device_id}/SENSOR=home.tasmota'\n  \
    alluvium subscribe mqtts://me@hub --topic 'zigbee/{device_id}=home.zigbee'\n  \
    alluvium subscribe kafka://k1,k2 --topic 'cars=fleet.car?key_tag=device_id'\n  \
    alluvium subscribe kafkas://me@k1:9093 --topic lines=fleet --partitions 0-3")]
pub(crate) struct SubscribeArgs {
    /// URL of the broker: `mqtt://[USER@]HOST[:PORT]` or `kafka://[USER@]HOST[:PORT]`; for TLS,
    /// `mqtts://` or `kafkas://`
    #[arg(value_name = "BROKER")]
    broker: Broker,

    /// Topic and the table for its JSON. Can be repeated. In MQTT, each name in braces becomes a
    /// tag. For line protocol, write TOPIC=DB?format=lp in MQTT, and TOPIC=DB in Kafka
    #[arg(long, value_name = "TOPIC=DB.TABLE", required = true)]
    topic: Vec<String>,

    /// MQTT: also store the retained messages, which the broker sends again at every start
    #[arg(long)]
    retained: bool,

    /// MQTT: client id, under which the broker keeps the session [default: derived from --topic]
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    client_id: Option<String>,

    /// Kafka: partitions to read, as a list (0-3,7) or as a share (0/2 or 1/2) [default: all]
    #[arg(long, value_name = "LIST")]
    partitions: Option<PartitionSet>,

    /// Kafka: SASL mechanism for the user in the URL [default: plain]
    #[arg(long, value_name = "NAME", ignore_case = true, value_parser = ["plain", "scram-sha-256", "scram-sha-512"])]
    sasl_mechanism: Option<String>,

    /// Password of the user in the broker's URL
    #[arg(
        long,
        env = "ALLUVIUM_BROKER_PASSWORD",
        value_name = "PASSWORD",
        hide_env_values = true
    )]
    broker_password: Option<String>,

    /// CA certificates for verifying the broker, in PEM format [default: --ca-file]
    #[arg(long, value_name = "FILE")]
    broker_ca_file: Option<PathBuf>,

    #[command(flatten)]
    server: ConnectionArgs,
}

/// Runs until SIGINT or SIGTERM, which is its normal end.
pub(crate) async fn run(args: SubscribeArgs) -> anyhow::Result<()> {
    args.check_flags()?;
    let destination = Destination::new(args.server.client()?, random_run_id(), print_status);
    let subscribe = async {
        match &args.broker {
            Broker::Mqtt(url) => mqtt::subscribe(&args.mqtt_source(url)?, &destination).await,
            Broker::Kafka(url) => kafka::subscribe(&args.kafka_source(url)?, &destination).await,
        }
    };

    let mut signals = ShutdownSignals::install()?;
    tokio::select! {
        result = subscribe => result.map_err(|error| explain(error, &args.broker)),
        _ = signals.next() => Ok(()),
    }
}

fn print_status(line: &str) {
    // Messages are stored even if stderr is closed.
    let _ = print_line(io::stderr(), &escape_control_chars(line));
}

/// Adds the remedy and the exit code to a failure of the broker.
fn explain(error: anyhow::Error, broker: &Broker) -> anyhow::Error {
    let hint = match (error.downcast_ref(), broker) {
        (None, _) => return error,
        (Some(BrokerError::Certificate(_, CertificateProblem::Version1)), _) => {
            CertificateProblem::VERSION_1_HINT
        }
        (Some(BrokerError::Certificate(..)), _) => {
            "check the host name, and pass the broker's CA with --broker-ca-file FILE"
        }
        (Some(BrokerError::Authentication(_)), Broker::Mqtt(_)) => {
            "check the user in the URL, ALLUVIUM_BROKER_PASSWORD and --client-id"
        }
        (Some(BrokerError::Authentication(_)), Broker::Kafka(_)) => {
            "check the user in the URL, ALLUVIUM_BROKER_PASSWORD and --sasl-mechanism"
        }
    };
    ExitError::Unreachable(format!("{error}\n  hint: {hint}")).into()
}

impl SubscribeArgs {
    fn mqtt_source(&self, url: &MqttUrl) -> anyhow::Result<MqttSource> {
        let mut url = url.clone();
        url.password = self.broker_password.clone().unwrap_or(url.password);
        let templates = self.topics()?;
        Ok(MqttSource {
            filters: TopicFilters::new(&templates).map_err(ExitError::Usage)?,
            templates,
            tls: url.uses_tls.then(|| self.broker_tls()).transpose()?,
            url,
            client_id: self.client_id.clone(),
            stores_retained: self.retained,
        })
    }

    fn kafka_source(&self, url: &KafkaUrl) -> anyhow::Result<KafkaSource> {
        let routes = self.topics()?;
        if let Some(topic) = Route::find_duplicate(&routes) {
            let problem = format!("topic '{topic}' has the same target twice: remove one --topic");
            return Err(ExitError::Usage(problem).into());
        }

        let mechanism = self.sasl_mechanism.as_deref().unwrap_or("plain");
        let password = self.broker_password.as_ref().unwrap_or(&url.password);
        let security = Security {
            tls: url.uses_tls.then(|| self.broker_tls()).transpose()?,
            sasl: (!url.username.is_empty()).then(|| Sasl {
                mechanism: mechanism.to_uppercase(),
                username: url.username.clone(),
                password: password.clone(),
            }),
        };

        Ok(KafkaSource {
            url: url.clone(),
            security,
            routes,
            partitions: self.partitions.clone().unwrap_or_default(),
            clock: || Timestamp(now_ns()),
        })
    }

    /// Refuses the flags that would have no effect on this broker.
    fn check_flags(&self) -> Result<(), ExitError> {
        let problem = match &self.broker {
            Broker::Mqtt(_) if self.partitions.is_some() || self.sasl_mechanism.is_some() => {
                "--partitions and --sasl-mechanism apply only to Kafka: remove them"
            }
            Broker::Kafka(_) if self.retained || self.client_id.is_some() => {
                "--retained and --client-id apply only to MQTT: remove them"
            }
            Broker::Kafka(url) if url.username.is_empty() && self.sasl_mechanism.is_some() => {
                "--sasl-mechanism needs a user: write the URL as kafkas://USER@HOST"
            }
            _ => return Ok(()),
        };
        Err(ExitError::Usage(problem.to_owned()))
    }

    /// Parses each `--topic`, whose syntax depends on the broker.
    fn topics<T: FromStr<Err = String>>(&self) -> Result<Vec<T>, ExitError> {
        let parse = |text: &String| {
            text.parse().map_err(|reason| {
                ExitError::Usage(format!("invalid value '{text}' for '--topic': {reason}"))
            })
        };
        self.topic.iter().map(parse).collect()
    }

    /// Loads the CA certificates for the broker.
    fn broker_tls(&self) -> Result<Arc<rustls::ClientConfig>, client::Error> {
        let ca_file = self.broker_ca_file.as_deref();
        client::load_tls_config(ca_file.or(self.server.ca_file.as_deref()))
    }
}

/// The source of the messages.
#[derive(Clone, Debug)]
enum Broker {
    Mqtt(MqttUrl),
    Kafka(KafkaUrl),
}

impl FromStr for Broker {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Broker, &'static str> {
        if MqttUrl::has_mqtt_scheme(text) {
            text.parse().map(Broker::Mqtt)
        } else if text.starts_with("kafka") {
            text.parse().map(Broker::Kafka)
        } else {
            Err("expected mqtt://HOST[:PORT] or kafka://HOST[:PORT]")
        }
    }
}
