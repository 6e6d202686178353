//! The address of an MQTT port or broker.

use std::fmt;
use std::str::FromStr;

use percent_encoding::percent_decode_str;

/// A parsed `mqtt://[USER[:PASSWORD]@]HOST[:PORT]`, or the same with `mqtts` for TLS. It is
/// displayed without the credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MqttUrl {
    /// Host name or IP address. An IPv6 address is in brackets.
    pub host: String,
    /// The port: by default 1883, or 8883 with TLS.
    pub port: u16,
    /// Whether the scheme is `mqtts`.
    pub uses_tls: bool,
    /// The user name, or an empty string.
    pub username: String,
    /// The password, or an empty string.
    pub password: String,
}

impl MqttUrl {
    /// Returns whether `url` is meant as an MQTT URL. It may still be invalid.
    pub fn has_mqtt_scheme(url: &str) -> bool {
        url.starts_with("mqtt:") || url.starts_with("mqtts:")
    }
}

impl FromStr for MqttUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<MqttUrl, &'static str> {
        const EXPECTED: &str = "expected mqtt://HOST[:PORT], or mqtts://HOST[:PORT] for TLS";
        let url = url::Url::parse(text).map_err(|_| EXPECTED)?;
        let (uses_tls, default_port) = match (url.scheme(), url.path()) {
            ("mqtt", "" | "/") => (false, 1883),
            ("mqtts", "" | "/") => (true, 8883),
            _ => return Err(EXPECTED),
        };
        let host = url.host_str().filter(|host| !host.is_empty());
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Ok(MqttUrl {
            host: host.ok_or(EXPECTED)?.to_owned(),
            port: url.port().unwrap_or(default_port),
            uses_tls,
            username: decode(url.username()),
            password: decode(url.password().unwrap_or_default()),
        })
    }
}

impl fmt::Display for MqttUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.uses_tls { "mqtts" } else { "mqtt" };
        write!(f, "{scheme}://{}:{}", self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_has_a_default_and_credentials_are_not_displayed() {
        let url: MqttUrl = "mqtts://me:p%40ss@broker".parse().unwrap();
        assert_eq!(url.to_string(), "mqtts://broker:8883");
        assert_eq!((&*url.username, &*url.password), ("me", "p@ss"));
        for invalid in [
            "broker",
            "http://broker",
            "mqtt://",
            "mqtt://a/b",
            "mqtt://a:x",
        ] {
            assert!(invalid.parse::<MqttUrl>().is_err(), "{invalid}");
        }
    }
}
