//! The setting `alert_target`: the only URLs that alerts can reach.

use std::fmt;
use std::str::FromStr;

use url::Url;

/// The protocol of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetKind {
    /// A receiver of the JSON that Alertmanager sends to webhooks.
    Webhook,
    /// Version 2 of Alertmanager's API.
    Alertmanager,
}

impl TargetKind {
    /// Returns the text between the name of a target and its URL.
    fn separator(self) -> &'static str {
        match self {
            TargetKind::Webhook => "=webhook:",
            TargetKind::Alertmanager => "=alertmanager:",
        }
    }
}

/// A receiver of notifications. It is displayed without its URL, which often contains a secret.
/// Receivers with the same name each get every notification.
#[derive(Clone, PartialEq, Eq)]
pub struct AlertTarget {
    /// The name in `NOTIFY`.
    pub name: String,
    /// Its protocol.
    pub kind: TargetKind,
    /// The URL that receives the requests.
    pub url: Url,
}

impl fmt::Debug for AlertTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}***", self.name, self.kind.separator())
    }
}

impl AlertTarget {
    fn parse(text: &str) -> Option<AlertTarget> {
        const API_PATH: &str = "/api/v2/alerts";
        let (name, rest) = text.split_at(text.find('=').filter(|at| *at > 0)?);
        let kinds = [TargetKind::Webhook, TargetKind::Alertmanager];
        let kind = kinds
            .into_iter()
            .find(|kind| rest.starts_with(kind.separator()))?;

        let mut url = Url::parse(&rest[kind.separator().len()..]).ok()?;
        if kind == TargetKind::Alertmanager {
            let base = url.path().trim_end_matches('/').trim_end_matches(API_PATH);
            url.set_path(&format!("{base}{API_PATH}"));
        }
        matches!(url.scheme(), "http" | "https").then(|| AlertTarget {
            name: name.to_owned(),
            kind,
            url,
        })
    }
}

/// Checks that the targets with one name have one kind and different URLs.
pub(super) fn validate_targets(targets: &[&AlertTarget]) -> Result<(), String> {
    for (index, target) in targets.iter().enumerate() {
        let name = &target.name;
        for earlier in targets[..index].iter().filter(|other| other.name == *name) {
            if earlier.kind != target.kind {
                return Err(format!(
                    "alert target '{name}' is both a webhook and an Alertmanager: give each its own name"
                ));
            }
            if earlier.url == target.url {
                return Err(format!(
                    "alert target '{name}' is defined twice with one URL: remove one"
                ));
            }
        }
    }
    Ok(())
}

/// Targets that are separated by commas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetList(pub Vec<AlertTarget>);

impl FromStr for TargetList {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TargetList, &'static str> {
        let targets = text
            .split(',')
            .map(str::trim)
            .filter(|target| !target.is_empty());
        targets.map(AlertTarget::parse).collect::<Option<_>>().map(TargetList).ok_or(
            "expected NAME=webhook:URL or NAME=alertmanager:URL, with an http or https URL; write a \
             comma in it as %2C, and repeat NAME=KIND: before each further URL",
        )
    }
}
