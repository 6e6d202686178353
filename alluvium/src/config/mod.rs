//! The settings of a node, and which of flag, environment, file and default decided each.
//!
//! A flag beats the environment beats the file beats the default. A value from the file takes the same way as a flag, so both are
//! understood alike. An unknown key is an error, never ignored: a misspelt setting that silently does nothing is how data
//! directories end up on the wrong disk.

mod file;
mod settings;
mod values;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::builder::Resettable;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, FromArgMatches};

pub use self::file::{default_file, toml_value};
use self::file::{keys, parse_file, settings_alone};
pub use self::settings::Settings;
pub use self::values::{Addresses, ByteCount, Maybe, Span};
use crate::exit::Exit;

/// Where settings are read from when `--config` is not given: the first that exists.
pub const DEFAULT_FILES: [&str; 2] = ["alluvium.toml", "/etc/alluvium/alluvium.toml"];

/// Settings whose values are shown to nobody.
const SECRET: [&str; 1] = ["admin_token"];

/// Whether the value of a setting is shown to nobody.
pub fn is_secret(key: &str) -> bool {
    SECRET.contains(&key)
}

/// Who decided a setting's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The flag on the command line.
    Flag,
    /// The environment variable of this name.
    Environment(String),
    /// This file.
    File(PathBuf),
    /// Nobody.
    Default,
}

impl Origin {
    /// Whether what stands here goes before what stands there.
    pub fn beats(&self, other: &Origin) -> bool {
        let rank = |origin: &Origin| match origin {
            Origin::Flag => 3,
            Origin::Environment(_) => 2,
            Origin::File(_) => 1,
            Origin::Default => 0,
        };
        rank(self) > rank(other)
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Flag => f.write_str("flag"),
            Origin::Environment(name) => write!(f, "environment {name}"),
            Origin::File(path) => write!(f, "file {}", path.display()),
            Origin::Default => f.write_str("default"),
        }
    }
}

/// One setting as it takes effect.
#[derive(Clone, Debug)]
pub struct Effective {
    /// The key in the file.
    pub key: String,
    /// Its value, as it is written after a flag.
    pub value: String,
    /// Who decided it.
    pub origin: Origin,
}

/// Settings with their origins.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The values.
    pub settings: Settings,
    /// Each setting in the order of [`Settings`].
    pub effective: Vec<Effective>,
    /// The file that was read, if any.
    pub file: Option<PathBuf>,
}

impl Loaded {
    /// Who decided a setting.
    pub fn origin(&self, key: &str) -> &Origin {
        &self.effective.iter().find(|setting| setting.key == key).expect("every setting has its origin").origin
    }
}

/// Joins flags, environment, file and defaults.
///
/// `argv` are the arguments that `matches` of `command` were made from; `under` names the subcommands in which the
/// settings' flags stand. `file` is what `--config` gave.
pub fn load(command: &Command, argv: &[OsString], under: &[&str], file: Option<&Path>) -> Result<Loaded, Exit> {
    join(command, argv, under, file_or_usual(file))
}

/// Joins environment, file and defaults: for a command that acts on the node which `serve` would start here.
pub fn without_flags(file: Option<&Path>) -> Result<Loaded, Exit> {
    join(&settings_alone(), &["settings".into()], &[], file_or_usual(file))
}

/// The file's settings and the defaults, to see what is wrong with the file: the environment would hide a wrong value, or add one.
pub fn check(file: Option<&Path>) -> Result<Loaded, Exit> {
    join(&without_variables(settings_alone()), &["settings".into()], &[], file_or_usual(file))
}

/// The defaults with these changes (key and value), whatever files and environment say: for a node that has nothing to do
/// with any other of this machine.
pub fn apart(changes: &[(&str, &str)]) -> Result<Loaded, Exit> {
    let flags = changes.iter().map(|(key, value)| OsString::from(format!("--{}={value}", key.replace('_', "-"))));
    let argv: Vec<OsString> = std::iter::once("settings".into()).chain(flags).collect();
    join(&without_variables(settings_alone()), &argv, &[], None)
}

fn without_variables(command: Command) -> Command {
    command.mut_args(|arg| arg.env(Resettable::Reset))
}

fn file_or_usual(file: Option<&Path>) -> Option<PathBuf> {
    match file {
        Some(path) => Some(path.to_owned()),
        None => DEFAULT_FILES.iter().map(PathBuf::from).find(|path| path.is_file()),
    }
}

fn join(command: &Command, argv: &[OsString], under: &[&str], file: Option<PathBuf>) -> Result<Loaded, Exit> {
    let first = matches_of(command, argv, under)?;
    let keys = keys();
    let mut from_file = BTreeMap::new();
    if let Some(path) = &file {
        let text = std::fs::read_to_string(path).map_err(|e| Exit::Usage(format!("could not read {}: {e}", path.display())))?;
        from_file = parse_file(&text, &keys).map_err(|why| Exit::Usage(format!("{}: {why}", path.display())))?;
    }

    let mut argv = argv.to_vec();
    let mut effective = Vec::new();
    for key in &keys {
        let id = key.id.as_str();
        let origin = match first.value_source(id) {
            Some(ValueSource::CommandLine) => Origin::Flag,
            Some(ValueSource::EnvVariable) => Origin::Environment(key.env.clone()),
            _ => match (from_file.get(id), &file) {
                (Some(value), Some(path)) => {
                    argv.push(format!("--{}={value}", key.flag).into());
                    Origin::File(path.clone())
                }
                _ => Origin::Default,
            },
        };
        effective.push(Effective { key: key.id.clone(), value: String::new(), origin });
    }
    let matches = matches_of(command, &argv, under).map_err(|e| match &file {
        Some(path) if !from_file.is_empty() => Exit::Usage(format!("in {}: {e}", path.display())),
        _ => e,
    })?;
    for setting in &mut effective {
        setting.value = matches.get_raw(&setting.key).into_iter().flatten().map(|v| v.to_string_lossy()).collect::<Vec<_>>().join(",");
        if is_secret(&setting.key) && !setting.value.is_empty() {
            setting.value = "***".to_owned();
        }
    }
    let settings = Settings::from_arg_matches(&matches).map_err(|e| Exit::Usage(one_line(&e)))?;
    settings.check().map_err(Exit::Usage)?;
    Ok(Loaded { settings, effective, file })
}

fn matches_of(command: &Command, argv: &[OsString], under: &[&str]) -> Result<ArgMatches, Exit> {
    let mut matches = without_empty_variables(command.clone()).try_get_matches_from(argv).map_err(|e| Exit::Usage(one_line(&e)))?;
    for name in under {
        matches = matches.remove_subcommand().filter(|(found, _)| found == name).map(|(_, inner)| inner).unwrap_or_default();
    }
    Ok(matches)
}

/// A command line that takes `ALLUVIUM_URL=` for not set, as whoever writes it into a unit or a compose file means it.
pub fn without_empty_variables(command: Command) -> Command {
    let is_empty = |arg: &Arg| arg.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
    command.mut_args(|arg| if is_empty(&arg) { arg.env(Resettable::Reset) } else { arg }).mut_subcommands(without_empty_variables)
}

/// clap's message without its `error: ` and its usage lines.
fn one_line(error: &clap::Error) -> String {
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

    fn load_with(args: &[&str], file: Option<&str>) -> Result<Loaded, Exit> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("alluvium.toml");
        std::fs::write(&path, file.unwrap_or_default()).unwrap();
        let argv: Vec<OsString> = std::iter::once("alluvium").chain(args.iter().copied()).map(OsString::from).collect();
        load(&command(), &argv, &[], Some(&path))
    }

    fn origin_of(loaded: &Loaded, key: &str) -> Origin {
        loaded.effective.iter().find(|e| e.key == key).unwrap().origin.clone()
    }

    #[test]
    fn every_setting_has_the_same_name_as_flag_variable_and_key() {
        let keys = keys();
        assert_eq!(keys.len(), command().get_arguments().count(), "a setting lacks its variable, its help or its default");
        for key in keys {
            assert_eq!(key.flag, key.id.replace('_', "-"));
            assert_eq!(key.env, format!("ALLUVIUM_{}", key.id.to_uppercase()));
        }
    }

    #[test]
    fn a_flag_beats_the_file_and_the_file_beats_the_default() {
        let file = "listen = \"127.0.0.1:1\"\nshards = 3\nauto_create_databases = false\n";
        let loaded = load_with(&["--listen", "127.0.0.1:2"], Some(file)).unwrap();
        assert_eq!(loaded.settings.listen, "127.0.0.1:2");
        assert_eq!(loaded.settings.shards, 3);
        assert!(!loaded.settings.auto_create_databases);
        assert_eq!(origin_of(&loaded, "listen"), Origin::Flag);
        assert!(matches!(origin_of(&loaded, "shards"), Origin::File(_)));
        assert_eq!(origin_of(&loaded, "flush_bytes"), Origin::Default);
    }

    #[test]
    fn a_secret_is_never_shown() {
        let loaded = load_with(&["--admin-token", "very secret indeed"], None).unwrap();
        assert_eq!(loaded.settings.admin_token, "very secret indeed");
        assert!(!format!("{:?}", loaded.effective).contains("very secret"));
    }

    #[test]
    fn settings_that_do_not_fit_together_are_refused() {
        for (args, says) in [
            (&["--tls-cert", "a.pem"][..], "tls_cert is given without tls_key"),
            (&["--rpc-ca", "a.pem"], "rpc_ca is given without rpc_tls_cert"),
            (&["--roles", "ingest"], "needs join"),
            (&["--roles", "query", "--join", "a:1", "--bootstrap-expect", "1"], "cannot found a cluster"),
            (&["--bootstrap-expect", "3"], "needs join"),
            (&["--join", "storage-0"], "'storage-0' is no address"),
            (&["--join", "http://storage-0:2559"], "write it like storage-0:2559"),
            (&["--roles", "clerk"], "clerk"),
            (&["--bootstrap-expect", "0"], "bootstrap-expect"),
        ] {
            let error = load_with(args, None).unwrap_err().to_string();
            assert!(error.contains(says), "{args:?}: {error}");
        }
        let loaded = load_with(&["--join", "a:1, b:2", "--roles", "ingest,query"], None).unwrap();
        assert_eq!(loaded.settings.join.0, ["a:1", "b:2"]);
        assert!(loaded.settings.is_clustered());
        let listed = load_with(&[], Some("join = [\"a:1\", \"b:2\"]\nroles = [\"ingest\", \"query\"]")).unwrap();
        assert_eq!((&listed.settings.join, listed.settings.roles), (&loaded.settings.join, loaded.settings.roles));
        let error = load_with(&[], Some("listen = [\"a:1\"]")).unwrap_err().to_string();
        assert!(error.contains("'listen' is array"), "{error}");
        assert!(!load_with(&[], None).unwrap().settings.is_clustered());
    }

    #[test]
    fn an_unknown_key_suggests_the_nearest() {
        for (wrong, near) in [("lisen", "listen"), ("data-dir", "data_dir"), ("flush_byte", "flush_bytes"), ("Shards", "shards")] {
            let error = load_with(&[], Some(&format!("{wrong} = 1"))).unwrap_err().to_string();
            assert!(error.contains(&format!("unknown setting '{wrong}': did you mean '{near}'?")), "{error}");
        }
        let error = load_with(&[], Some("zzz = 1")).unwrap_err().to_string();
        assert!(error.contains("alluvium config default"), "{error}");
    }

    #[test]
    fn a_bad_value_in_the_file_is_told_with_the_file() {
        let error = load_with(&[], Some("shards = 0")).unwrap_err().to_string();
        assert!(error.contains("alluvium.toml") && error.contains("--shards"), "{error}");
        let error = load_with(&[], Some("[listen]\nport = 1")).unwrap_err().to_string();
        assert!(error.contains("'listen' is table"), "{error}");
    }

    #[test]
    fn an_address_and_a_filter_that_no_node_starts_with_are_refused_here() {
        for (wrong, says) in [
            ("listen = \"nonsense\"", "'nonsense' for '--listen <HOST:PORT>': no address; write it like 127.0.0.1:2558"),
            ("listen = 1", "'1' for '--listen <HOST:PORT>'"),
            ("listen = \":2558\"", "':2558'"),
            ("listen = \"127.0.0.1:99999\"", "'127.0.0.1:99999'"),
            ("rpc_listen = \"x\"", "--rpc-listen"),
            ("max_line_bytes = \"9MiB\"", "8MiB at most"),
            ("max_line_bytes = 0", "1 byte at least"),
            ("max_body_bytes = \"2GiB\"", "1GiB at most"),
            ("query_timeout = \"213503982334601d\"", "1000years at most"),
            ("log = \"[\"", "'[' for '--log <FILTER>'"),
            ("log = \"\"", "'' for '--log <FILTER>'"),
        ] {
            let error = load_with(&[], Some(wrong)).unwrap_err();
            assert_eq!(error.code(), 2, "{wrong}");
            assert!(error.to_string().contains(says) && error.to_string().contains("alluvium.toml"), "{wrong}: {error}");
        }
        for fine in ["listen = \"[::1]:0\"", "listen = \"localhost:2558\"", "log = \"info,storage=debug\""] {
            assert!(load_with(&[], Some(fine)).is_ok(), "{fine}");
        }
    }

    #[test]
    fn the_default_file_is_valid_and_changes_nothing() {
        let uncommented: String = default_file()
            .lines()
            .map(|line| if line.contains(" = ") { line.trim_start_matches("# ") } else { line })
            .map(|line| format!("{line}\n"))
            .collect();
        let loaded = load_with(&[], Some(&uncommented)).unwrap();
        let plain = load_with(&[], None).unwrap();
        for (a, b) in loaded.effective.iter().zip(&plain.effective) {
            assert_eq!((&a.key, &a.value), (&b.key, &b.value));
        }
    }
}
