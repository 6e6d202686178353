//! The address of a cluster, the credentials for it, and the selection of partitions.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use percent_encoding::percent_decode_str;

const DEFAULT_PORT: u16 = 9092;

/// A parsed `kafka://[USER[:PASSWORD]@]HOST[:PORT][,HOST[:PORT]…]`, or the same with `kafkas` for
/// TLS. It is displayed without the credentials.
#[derive(Clone, Debug)]
pub struct KafkaUrl {
    /// The bootstrap brokers, as `HOST:PORT`. An IPv6 address is in brackets.
    pub addresses: Vec<String>,
    /// Whether the scheme is `kafkas`.
    pub uses_tls: bool,
    /// The user name, or an empty string.
    pub username: String,
    /// The password, or an empty string.
    pub password: String,
}

impl FromStr for KafkaUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<KafkaUrl, &'static str> {
        const EXPECTED: &str = "expected kafka://HOST[:PORT], or kafkas://HOST[:PORT] for TLS";
        let Some((scheme @ ("kafka" | "kafkas"), rest)) = text.split_once("://") else {
            return Err(EXPECTED);
        };
        let (credentials, hosts) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (username, password) = credentials.split_once(':').unwrap_or((credentials, ""));

        let addresses = hosts.split(',').map(|host| {
            let url = url::Url::parse(&format!("kafka://{host}")).ok()?;
            let address = format!("{}:{}", url.host()?, url.port().unwrap_or(DEFAULT_PORT));
            matches!(&url[url::Position::BeforePath..], "" | "/").then_some(address)
        });
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Ok(KafkaUrl {
            addresses: addresses.collect::<Option<_>>().ok_or(EXPECTED)?,
            uses_tls: scheme == "kafkas",
            username: decode(username),
            password: decode(password),
        })
    }
}

impl fmt::Display for KafkaUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.uses_tls { "kafkas" } else { "kafka" };
        write!(f, "{scheme}://{}", self.addresses.join(","))
    }
}

/// The encryption and authentication of all connections to a cluster.
#[derive(Clone, Default)]
pub struct Security {
    /// The TLS configuration, or `None` for plain TCP.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The credentials, or `None` for an anonymous connection.
    pub sasl: Option<Sasl>,
}

/// Credentials for SASL.
#[derive(Clone)]
pub struct Sasl {
    /// `PLAIN`, `SCRAM-SHA-256` or `SCRAM-SHA-512`.
    pub mechanism: String,
    /// The user name.
    pub username: String,
    /// The password.
    pub password: String,
}

/// The partitions that one process reads. The default is all of them.
#[derive(Clone, Debug)]
pub enum PartitionSet {
    /// Numbers and ranges, written as `0-3,7`.
    List(Vec<RangeInclusive<i32>>),
    /// Every `count`th partition from `index` on, written as `index/count`.
    Share {
        /// The first partition, which is less than `count`.
        index: i32,
        /// The number of processes.
        count: i32,
    },
}

impl PartitionSet {
    pub(crate) fn contains(&self, partition: i32) -> bool {
        match self {
            PartitionSet::List(ranges) => ranges.iter().any(|range| range.contains(&partition)),
            PartitionSet::Share { index, count } => partition % count == *index,
        }
    }

    fn parse(text: &str) -> Option<PartitionSet> {
        let number = |text: &str| text.trim().parse::<i32>().ok().filter(|n| *n >= 0);
        if let Some((index, count)) = text.split_once('/') {
            let index = number(index)?;
            let count = number(count)?;
            return (index < count).then_some(PartitionSet::Share { index, count });
        }

        let ranges = text.split(',').map(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some(number(first)?..=number(last)?).filter(|range| !range.is_empty())
        });
        ranges.collect::<Option<_>>().map(PartitionSet::List)
    }
}

impl Default for PartitionSet {
    fn default() -> PartitionSet {
        PartitionSet::Share { index: 0, count: 1 }
    }
}

impl FromStr for PartitionSet {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PartitionSet, &'static str> {
        PartitionSet::parse(text)
            .ok_or("expected a list such as 0-3,7, or a share: 0/2 and 1/2 are the two halves")
    }
}
