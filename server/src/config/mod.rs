//! Node configuration: merges flags, environment, file and defaults, and records each value's
//! source.
//!
//! The precedence is flag, environment, file, default. Values from the file go through the same
//! parser as flags. An unknown key is always an error, because silently ignoring a misspelled
//! setting could, for example, put the data directory on the wrong disk.

mod alert_target;
mod file;
mod memory;
mod remote;
mod settings;
mod tile_url;
mod values;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::builder::Resettable;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, FromArgMatches};

pub use self::alert_target::{AlertTarget, TargetKind, TargetList};
pub use self::file::{default_file, toml_value};
use self::file::{parse_file, setting_specs, settings_command};
pub use self::memory::{MIN_MEMORY_BYTES, MemoryBudgets, default_memory_bytes};
pub use self::remote::{Remote, RemoteList, TokenFileList};
pub use self::settings::Settings;
pub use self::tile_url::TileUrl;
pub use self::values::{AddressList, ByteCount, HumanDuration, OptionalValue, OriginList};

/// Configuration files to try if `--config` is not given. The first one that exists is used.
pub const DEFAULT_FILES: [&str; 2] = ["alluvium.toml", "/etc/alluvium/alluvium.toml"];

/// Settings whose values are always redacted.
const SECRET_KEYS: [&str; 3] = ["admin_token", "alert_target", "remote"];

/// Returns whether the value of the setting `key` must be redacted.
pub fn is_secret(key: &str) -> bool {
    SECRET_KEYS.contains(&key)
}

/// An invalid flag, setting or configuration file.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// Source of a setting's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SettingSource {
    /// A command-line flag.
    Flag,
    /// The named environment variable.
    Environment(String),
    /// The given configuration file.
    File(PathBuf),
    /// The built-in default.
    Default,
}

impl SettingSource {
    /// Returns whether this source takes precedence over `other`.
    pub fn overrides(&self, other: &SettingSource) -> bool {
        let rank = |source: &SettingSource| match source {
            SettingSource::Flag => 3,
            SettingSource::Environment(_) => 2,
            SettingSource::File(_) => 1,
            SettingSource::Default => 0,
        };
        rank(self) > rank(other)
    }
}

impl fmt::Display for SettingSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingSource::Flag => f.write_str("flag"),
            SettingSource::Environment(name) => write!(f, "environment {name}"),
            SettingSource::File(path) => write!(f, "file {}", path.display()),
            SettingSource::Default => f.write_str("default"),
        }
    }
}

/// Effective value and source of one setting.
#[derive(Clone, Debug)]
pub struct EffectiveSetting {
    /// Key in the configuration file.
    pub key: String,
    /// Value in command-line syntax. Secrets are redacted.
    pub value: String,
    /// Source of the value.
    pub source: SettingSource,
}

/// Parsed settings together with their sources.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// Parsed values.
    pub settings: Settings,
    /// Effective value and source of each setting, in the field order of [`Settings`].
    pub effective: Vec<EffectiveSetting>,
    /// Configuration file that was read, if any.
    pub file: Option<PathBuf>,
}

impl LoadedConfig {
    /// Returns the source of the setting `key`. Panics if there is no such setting.
    pub fn source(&self, key: &str) -> &SettingSource {
        &self
            .effective
            .iter()
            .find(|setting| setting.key == key)
            .expect("every setting has a source")
            .source
    }
}

/// Loads the settings from flags, environment, file and defaults.
///
/// `argv` is parsed with `command`. `subcommand_path` names the subcommands that lead to the
/// settings' flags. `file` is the value of `--config`.
///
/// # Errors
///
/// Fails on an unreadable file, an unknown key, an invalid value or an
/// inconsistent combination of settings.
pub fn load(
    command: &Command,
    argv: &[OsString],
    subcommand_path: &[&str],
    file: Option<&Path>,
) -> Result<LoadedConfig, Error> {
    merge_sources(command, argv, subcommand_path, resolve_config_path(file))
}

/// Loads the settings from environment, file and defaults. Used by commands that act on the node
/// that `serve` would start.
pub fn load_without_flags(file: Option<&Path>) -> Result<LoadedConfig, Error> {
    merge_sources(
        &settings_command(),
        &["settings".into()],
        &[],
        resolve_config_path(file),
    )
}

/// Loads the settings from file and defaults in order to validate the file. The environment is
/// ignored, since it could mask an invalid value or introduce one.
pub fn load_file_only(file: Option<&Path>) -> Result<LoadedConfig, Error> {
    merge_sources(
        &without_env(settings_command()),
        &["settings".into()],
        &[],
        resolve_config_path(file),
    )
}

/// Returns the defaults with the given (key, value) overrides, ignoring files and environment. Used
/// for a node that must be isolated from any other on this host.
pub fn load_isolated(overrides: &[(&str, &str)]) -> Result<LoadedConfig, Error> {
    let flags = overrides
        .iter()
        .map(|(key, value)| OsString::from(format!("--{}={value}", key.replace('_', "-"))));
    let argv: Vec<OsString> = std::iter::once("settings".into()).chain(flags).collect();
    merge_sources(&without_env(settings_command()), &argv, &[], None)
}

fn without_env(command: Command) -> Command {
    command.mut_args(|arg| arg.env(Resettable::Reset))
}

fn resolve_config_path(file: Option<&Path>) -> Option<PathBuf> {
    match file {
        Some(path) => Some(path.to_owned()),
        None => DEFAULT_FILES
            .iter()
            .map(PathBuf::from)
            .find(|path| path.is_file()),
    }
}

fn merge_sources(
    command: &Command,
    argv: &[OsString],
    subcommand_path: &[&str],
    file: Option<PathBuf>,
) -> Result<LoadedConfig, Error> {
    let initial_matches = parse_matches(command, argv, subcommand_path)?;
    let keys = setting_specs();
    let mut from_file = BTreeMap::new();
    if let Some(path) = &file {
        let text = std::fs::read_to_string(path)
            .map_err(|e| Error(format!("could not read {}: {e}", path.display())))?;
        from_file = parse_file(&text, &keys)
            .map_err(|reason| Error(format!("{}: {reason}", path.display())))?;
    }

    let mut argv = argv.to_vec();
    let mut effective = Vec::new();
    for key in &keys {
        let id = key.id.as_str();
        let source = match initial_matches.value_source(id) {
            Some(ValueSource::CommandLine) => SettingSource::Flag,
            Some(ValueSource::EnvVariable) => SettingSource::Environment(key.env.clone()),
            _ => match (from_file.get(id), &file) {
                (Some(value), Some(path)) => {
                    argv.push(format!("--{}={value}", key.flag).into());
                    SettingSource::File(path.clone())
                }
                _ => SettingSource::Default,
            },
        };
        effective.push(EffectiveSetting {
            key: key.id.clone(),
            value: String::new(),
            source,
        });
    }

    let matches = parse_matches(command, &argv, subcommand_path).map_err(|e| match &file {
        Some(path) if !from_file.is_empty() => Error(format!("in {}: {e}", path.display())),
        _ => e,
    })?;
    for setting in &mut effective {
        setting.value = matches
            .get_raw(&setting.key)
            .into_iter()
            .flatten()
            .map(|v| v.to_string_lossy())
            .collect::<Vec<_>>()
            .join(",");
        if is_secret(&setting.key) && !setting.value.is_empty() {
            setting.value = "***".to_owned();
        }
    }

    let settings = Settings::from_arg_matches(&matches).map_err(|e| Error(first_error_line(&e)))?;
    settings.validate().map_err(Error)?;
    for setting in &mut effective {
        let redacted: Vec<String> = match setting.key.as_str() {
            "alert_target" => settings
                .distinct_alert_targets()
                .map(|target| format!("{target:?}"))
                .collect(),
            "remote" => settings
                .remotes()
                .map(|remote| format!("{remote:?}"))
                .collect(),
            _ => continue,
        };
        setting.value = redacted.join(",");
    }
    let budgets = MemoryBudgets::new(&settings);
    for setting in effective.iter_mut().filter(|s| s.value.is_empty()) {
        setting.value = match setting.key.as_str() {
            "shards" => settings.initial_shards().to_string(),
            "max_connections" => budgets.max_http_connections.to_string(),
            "live_max_subscriptions_per_token" => {
                budgets.max_live_subscriptions_per_token.to_string()
            }
            "mqtt_max_connections" => budgets.max_mqtt_connections.to_string(),
            key => budgets
                .setting(key)
                .map_or(String::new(), |bytes| bytes.to_string()),
        };
    }

    Ok(LoadedConfig {
        settings,
        effective,
        file,
    })
}

fn parse_matches(
    command: &Command,
    argv: &[OsString],
    subcommand_path: &[&str],
) -> Result<ArgMatches, Error> {
    let mut matches = ignore_empty_env(command.clone())
        .try_get_matches_from(argv)
        .map_err(|e| Error(first_error_line(&e)))?;
    for name in subcommand_path {
        matches = matches
            .remove_subcommand()
            .filter(|(subcommand, _)| subcommand == name)
            .map(|(_, inner)| inner)
            .unwrap_or_default();
    }
    Ok(matches)
}

/// Makes `command` treat empty environment variables such as `ALLUVIUM_URL=` as unset, which is
/// what they mean in a systemd unit or Compose file.
pub fn ignore_empty_env(command: Command) -> Command {
    let is_empty = |arg: &Arg| {
        arg.get_env()
            .and_then(std::env::var_os)
            .is_some_and(|value| value.is_empty())
    };
    command
        .mut_args(|arg| {
            if is_empty(&arg) {
                arg.env(Resettable::Reset)
            } else {
                arg
            }
        })
        .mut_subcommands(ignore_empty_env)
}

/// Returns the first line of a clap error, without the `error: ` prefix.
fn first_error_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    text.lines().next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    fn command() -> Command {
        Settings::augment_args(Command::new("alluvium"))
    }

    fn load_with(args: &[&str], file: Option<&str>) -> Result<LoadedConfig, Error> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("alluvium.toml");
        std::fs::write(&path, file.unwrap_or_default()).unwrap();
        let argv: Vec<OsString> = std::iter::once("alluvium")
            .chain(args.iter().copied())
            .map(OsString::from)
            .collect();
        load(&command(), &argv, &[], Some(&path))
    }

    fn source_of(loaded: &LoadedConfig, key: &str) -> SettingSource {
        loaded
            .effective
            .iter()
            .find(|e| e.key == key)
            .unwrap()
            .source
            .clone()
    }

    #[test]
    fn flag_env_and_key_names_are_consistent() {
        let keys = setting_specs();
        assert_eq!(
            keys.len(),
            command().get_arguments().count(),
            "a setting has no environment variable, help text or default"
        );
        for key in keys {
            assert_eq!(key.flag, key.id.replace('_', "-"));
            assert_eq!(key.env, format!("ALLUVIUM_{}", key.id.to_uppercase()));
        }
    }

    #[test]
    fn flag_overrides_file_and_file_overrides_default() {
        let file = "listen = \"127.0.0.1:1\"\nshards = 3\nauto_create_databases = false\n";
        let loaded = load_with(&["--listen", "127.0.0.1:2"], Some(file)).unwrap();
        assert_eq!(loaded.settings.listen, "127.0.0.1:2");
        assert_eq!(loaded.settings.initial_shards(), 3);
        assert!(!loaded.settings.auto_create_databases);
        assert_eq!(source_of(&loaded, "listen"), SettingSource::Flag);
        assert!(matches!(
            source_of(&loaded, "shards"),
            SettingSource::File(_)
        ));
        assert_eq!(source_of(&loaded, "flush_bytes"), SettingSource::Default);
    }

    #[test]
    fn secrets_are_redacted() {
        let loaded = load_with(&["--admin-token", "very secret indeed"], None).unwrap();
        assert_eq!(loaded.settings.admin_token, "very secret indeed");
        assert!(!format!("{:?}", loaded.effective).contains("very secret"));
    }

    #[test]
    fn inconsistent_settings_are_rejected() {
        for (args, expected) in [
            (
                &["--tls-cert", "a.pem"][..],
                "tls_cert is set but tls_key is not",
            ),
            (
                &["--rpc-ca", "a.pem"],
                "rpc_ca is set but rpc_tls_cert is not",
            ),
            (&["--roles", "ingest"], "requires join"),
            (
                &[
                    "--roles",
                    "query",
                    "--join",
                    "a:1",
                    "--bootstrap-expect",
                    "1",
                ],
                "cannot bootstrap a cluster",
            ),
            (&["--bootstrap-expect", "3"], "requires join"),
            (&["--join", "storage-0"], "invalid address 'storage-0'"),
            (
                &["--join", "http://storage-0:2559"],
                "expected HOST:PORT, such as storage-0:2559",
            ),
            (&["--roles", "clerk"], "clerk"),
            (&["--bootstrap-expect", "0"], "bootstrap-expect"),
        ] {
            let error = load_with(args, None).unwrap_err().to_string();
            assert!(error.contains(expected), "{args:?}: {error}");
        }

        let loaded = load_with(&["--join", "a:1, b:2", "--roles", "ingest,query"], None).unwrap();
        assert_eq!(loaded.settings.join.0, ["a:1", "b:2"]);
        assert!(loaded.settings.is_clustered());

        let listed = load_with(
            &[],
            Some("join = [\"a:1\", \"b:2\"]\nroles = [\"ingest\", \"query\"]"),
        )
        .unwrap();
        assert_eq!(
            (&listed.settings.join, listed.settings.roles),
            (&loaded.settings.join, loaded.settings.roles)
        );

        let error = load_with(&[], Some("listen = [\"a:1\"]"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("setting 'listen'") && error.contains("found array"),
            "{error}"
        );
        assert!(!load_with(&[], None).unwrap().settings.is_clustered());
    }

    #[test]
    fn unknown_key_suggests_closest_match() {
        for (invalid, suggestion) in [
            ("lisen", "listen"),
            ("data-dir", "data_dir"),
            ("flush_byte", "flush_bytes"),
            ("Shards", "shards"),
        ] {
            let error = load_with(&[], Some(&format!("{invalid} = 1")))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(&format!(
                    "unknown setting '{invalid}': did you mean '{suggestion}'?"
                )),
                "{error}"
            );
        }
        let error = load_with(&[], Some("zzz = 1")).unwrap_err().to_string();
        assert!(error.contains("alluvium config default"), "{error}");
    }

    #[test]
    fn invalid_file_value_error_names_the_file() {
        let error = load_with(&[], Some("shards = 0")).unwrap_err().to_string();
        assert!(
            error.contains("alluvium.toml") && error.contains("--shards"),
            "{error}"
        );
        let error = load_with(&[], Some("[listen]\nport = 1"))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("setting 'listen'") && error.contains("found table"),
            "{error}"
        );
    }

    #[test]
    fn invalid_values_are_rejected_at_load_time() {
        for (invalid, expected) in [
            (
                "listen = \"nonsense\"",
                "'nonsense' for '--listen <HOST:PORT>': expected HOST:PORT, such as 127.0.0.1:2558",
            ),
            ("listen = 1", "'1' for '--listen <HOST:PORT>'"),
            ("listen = \":2558\"", "':2558'"),
            ("listen = \"127.0.0.1:99999\"", "'127.0.0.1:99999'"),
            ("rpc_listen = \"x\"", "--rpc-listen"),
            ("max_line_bytes = \"9MiB\"", "between 1 byte and 8MiB"),
            ("max_line_bytes = 0", "must be between 1 byte and"),
            ("max_body_bytes = \"2GiB\"", "between 1 byte and 1GiB"),
            (
                "query_timeout = \"213503982334601d\"",
                "must be at most 292 years",
            ),
            ("log = \"[\"", "'[' for '--log <FILTER>'"),
            ("log = \"\"", "'' for '--log <FILTER>'"),
        ] {
            let error = load_with(&[], Some(invalid)).unwrap_err();
            assert!(
                error.to_string().contains(expected) && error.to_string().contains("alluvium.toml"),
                "{invalid}: {error}"
            );
        }
        for valid in [
            "listen = \"[::1]:0\"",
            "listen = \"localhost:2558\"",
            "log = \"info,storage=debug\"",
        ] {
            assert!(load_with(&[], Some(valid)).is_ok(), "{valid}");
        }
    }

    #[test]
    fn default_file_is_valid_and_matches_defaults() {
        let uncommented: String = default_file()
            .lines()
            .map(|line| {
                if line.contains(" = ") {
                    line.trim_start_matches("# ")
                } else {
                    line
                }
            })
            .map(|line| format!("{line}\n"))
            .collect();
        let loaded = load_with(&[], Some(&uncommented)).unwrap();
        let defaults = load_with(&[], None).unwrap();
        for (a, b) in loaded.effective.iter().zip(&defaults.effective) {
            assert_eq!((&a.key, &a.value), (&b.key, &b.value));
        }
    }
}
