//! The flags of `alluvium subscribe`.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use clap::Args;
use client::MqttUrl;
use kafka::{KafkaUrl, PartitionSet};

use crate::commands::connection::ConnectionArgs;
use crate::exit::ExitError;

/// Remedy for a broker certificate that fails verification.
pub(super) const CERTIFICATE_HINT: &str =
    "check the host name, and pass the broker's CA with --broker-ca-file FILE";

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
    pub(super) broker: Broker,

    /// Topic and the table for its JSON. Can be repeated. In MQTT, each name in braces becomes a
    /// tag. In Kafka, TOPIC=DB reads line protocol
    #[arg(long, value_name = "TOPIC=DB.TABLE", required = true)]
    topic: Vec<String>,

    /// MQTT: also store the retained messages, which the broker sends again at every start
    #[arg(long)]
    pub(super) retained: bool,

    /// MQTT: client id, under which the broker keeps the session [default: derived from --topic]
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) client_id: Option<String>,

    /// Kafka: partitions to read, as a list (0-3,7) or as a share (0/2 or 1/2) [default: all]
    #[arg(long, value_name = "LIST")]
    pub(super) partitions: Option<PartitionSet>,

    /// Kafka: SASL mechanism for the user in the URL [default: plain]
    #[arg(long, value_name = "NAME", ignore_case = true, value_parser = ["plain", "scram-sha-256", "scram-sha-512"])]
    pub(super) sasl_mechanism: Option<String>,

    /// Password of the user in the broker's URL
    #[arg(
        long,
        env = "ALLUVIUM_BROKER_PASSWORD",
        value_name = "PASSWORD",
        hide_env_values = true
    )]
    pub(super) broker_password: Option<String>,

    /// CA certificates for verifying the broker, in PEM format [default: --ca-file]
    #[arg(long, value_name = "FILE")]
    broker_ca_file: Option<PathBuf>,

    #[command(flatten)]
    pub(super) server: ConnectionArgs,
}

impl SubscribeArgs {
    /// Refuses the flags that would have no effect on this broker.
    pub(super) fn check_flags(&self) -> Result<(), ExitError> {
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
    pub(super) fn topics<T: FromStr<Err = String>>(&self) -> Result<Vec<T>, ExitError> {
        let parse = |text: &String| {
            text.parse().map_err(|reason| {
                ExitError::Usage(format!("invalid value '{text}' for '--topic': {reason}"))
            })
        };
        self.topic.iter().map(parse).collect()
    }

    /// Loads the CA certificates for the broker.
    pub(super) fn broker_tls(&self) -> Result<Arc<rustls::ClientConfig>, client::Error> {
        let ca_file = self.broker_ca_file.as_deref();
        client::load_tls_config(ca_file.or(self.server.ca_file.as_deref()))
    }
}

/// The source of the messages.
#[derive(Clone, Debug)]
pub(super) enum Broker {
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

impl fmt::Display for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Broker::Mqtt(url) => url.fmt(f),
            Broker::Kafka(url) => url.fmt(f),
        }
    }
}
