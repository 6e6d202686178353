//! Setting names and the TOML configuration file: parsing, and generation of the default file.

use std::collections::BTreeMap;

use clap::{Args, Command};

use super::Settings;

/// Description of one setting: its file key, flag, environment variable, help text and default.
pub(super) struct SettingSpec {
    pub(super) id: String,
    pub(super) flag: String,
    pub(super) env: String,
    pub(super) help: String,
    pub(super) default: String,
    /// Whether the setting takes a comma-separated list.
    pub(super) is_list: bool,
}

/// Returns a clap command whose only arguments are the settings.
pub(super) fn settings_command() -> Command {
    Settings::augment_args(Command::new("settings"))
}

pub(super) fn setting_specs() -> Vec<SettingSpec> {
    let command = settings_command();
    let keys = command.get_arguments().filter_map(|arg| {
        Some(SettingSpec {
            id: arg.get_id().to_string(),
            flag: arg.get_long()?.to_owned(),
            env: arg.get_env()?.to_string_lossy().into_owned(),
            help: arg.get_help()?.to_string(),
            default: arg
                .get_default_values()
                .first()?
                .to_string_lossy()
                .into_owned(),
            is_list: arg
                .get_value_names()
                .into_iter()
                .flatten()
                .any(|name| name.ends_with(",...")),
        })
    });
    keys.collect()
}

/// Parses a configuration file into a map from key to value in command-line syntax.
pub(super) fn parse_file(
    text: &str,
    keys: &[SettingSpec],
) -> Result<BTreeMap<String, String>, String> {
    let table: toml::Table = text.parse().map_err(|e: toml::de::Error| e.to_string())?;
    let mut values = BTreeMap::new();
    for (name, value) in table {
        let Some(key) = keys.iter().find(|key| key.id == name) else {
            return Err(unknown_key_message(&name, keys));
        };

        let to_scalar = |value| {
            scalar_to_string(value).map_err(|kind| {
                format!(
                    "invalid type for setting '{name}': expected a string, number or \
                         boolean, found {kind}"
                )
            })
        };
        let value = match value {
            toml::Value::Array(items) if key.is_list => items
                .into_iter()
                .map(to_scalar)
                .collect::<Result<Vec<_>, _>>()?
                .join(","),
            value => to_scalar(value)?,
        };
        values.insert(name, value);
    }

    Ok(values)
}

/// Converts a TOML scalar to command-line syntax. Returns the name of the type for any other value.
fn scalar_to_string(value: toml::Value) -> Result<String, &'static str> {
    match value {
        toml::Value::String(text) => Ok(text),
        toml::Value::Integer(number) => Ok(number.to_string()),
        toml::Value::Float(number) => Ok(number.to_string()),
        toml::Value::Boolean(boolean) => Ok(boolean.to_string()),
        other => Err(other.type_str()),
    }
}

fn unknown_key_message(name: &str, keys: &[SettingSpec]) -> String {
    let normalized = name.replace('-', "_").to_lowercase();
    let nearest = keys
        .iter()
        .map(|key| (strsim::jaro_winkler(&normalized, &key.id), key.id.as_str()))
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .filter(|(similarity, _)| *similarity > 0.7);
    match nearest {
        Some((_, suggestion)) => format!("unknown setting '{name}': did you mean '{suggestion}'?"),
        None => {
            format!("unknown setting '{name}': run 'alluvium config default' to list all settings")
        }
    }
}

/// Returns a configuration file with every setting commented out at its default value.
pub fn default_file() -> String {
    let mut text = String::from(
        "# alluvium node configuration. Each key is also available as a flag (--data-dir) and as \
         an\n\
         # environment variable (ALLUVIUM_DATA_DIR). Precedence: flag > environment > file > \
         default.\n\
         # Run 'alluvium config show' to see the effective values and their sources.\n",
    );
    for key in setting_specs() {
        let help = key
            .help
            .split(" [default:")
            .next()
            .unwrap_or_default()
            .to_owned();
        text.push_str(&format!(
            "\n# {help}.\n# {} = {}\n",
            key.id,
            toml_value(&key.default)
        ));
    }
    text
}

/// Formats a value as TOML. Integers and booleans are bare; everything else is quoted.
pub fn toml_value(value: &str) -> String {
    if value.parse::<i64>().is_ok() || value == "true" || value == "false" {
        value.to_owned()
    } else {
        toml::Value::String(value.to_owned()).to_string()
    }
}
