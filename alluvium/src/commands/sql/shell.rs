//! Interactive SQL shell. Statements end with `;` and meta-commands start with `\`.
//!
//! Ctrl-C cancels the running query and any that follow it on the line, or clears the input. Ctrl-D
//! or `\q` exits. A statement that cannot be undone runs only once the user has confirmed it.

use std::borrow::Cow;
use std::fs::{self, OpenOptions, Permissions};
use std::future::Future;
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use client::Client;
use model::text::quote_literal;
use reedline::{
    ColumnarMenu, DefaultHinter, Emacs, FileBackedHistory, KeyCode, KeyModifiers, MenuBuilder,
    Prompt, PromptEditMode, PromptHistorySearch, Reedline, ReedlineEvent, ReedlineMenu, Signal,
    ValidationResult, Validator, default_emacs_keybindings,
};
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use super::completion::{CatalogNames, SqlCompleter, refresh_names};
use super::execute::{ConfirmationRequest, DisplayOptions, execute_and_print, fetch_rows};
use super::type_ahead::TypeAheadGuard;
use super::{ResultFormat, splitter};
use crate::exit::ExitError;

const HISTORY_LINES: usize = 10_000;
/// Escape sequence that disables bracketed paste.
const DISABLE_BRACKETED_PASTE: &str = "\x1b[?2004l";

const HELP: &str = "  SELECT …;          run a statement (must end with ;)\n  \
     \\d                 list tables in the current database\n  \
     \\d TABLE           list columns of a table\n  \
     \\l                 list databases\n  \
     \\c NAME            switch to another database\n  \
     \\x [on|off]        toggle expanded display (one line per column)\n  \
     \\format FORMAT     set the output format: table, chart, csv, json, jsonl, lp\n  \
     \\timing [on|off]   toggle the timing footer\n  \
     \\watch SECONDS     repeat the last query until Ctrl-C\n  \
     \\q                 quit (or Ctrl-D)";

/// State of a shell session.
struct Shell<'a> {
    runtime: &'a Runtime,
    client: Client,
    display: DisplayOptions,
    timing: bool,
    last_query: Option<String>,
    names: CatalogNames,
    total_shards: Option<u64>,
}

enum ShellAction {
    Continue,
    Quit,
}

pub(super) fn run(
    runtime: &Runtime,
    mut client: Client,
    format: ResultFormat,
) -> anyhow::Result<()> {
    client.previews_irreversible = true;
    restore_terminal_on_sigterm(runtime)?;
    let mut type_ahead = TypeAheadGuard::new();
    let names: CatalogNames = Arc::new(RwLock::new(Vec::new()));

    // The first request doubles as a connectivity check.
    let (version, total_shards) = runtime.block_on(cancellable(async {
        let response = client
            .send(http::Method::GET, "/ping", &[], &[], "")
            .await?;
        let version = response
            .headers()
            .get("x-influxdb-version")
            .and_then(|v| v.to_str().ok())
            // The header starts with the compatible InfluxDB version.
            .and_then(|v| v.rsplit("-alluvium-").next())
            .unwrap_or_default()
            .to_owned();
        refresh_names(&client, &names).await;
        Ok((version, fetch_shard_count(&client).await))
    }))?;

    let mut err = std::io::stderr();
    writeln!(
        err,
        "alluvium {version} at {} · \\? for help, Ctrl-D to quit",
        client.url()
    )?;

    let mut editor = build_editor(names.clone());
    let mut shell = Shell {
        runtime,
        client,
        display: DisplayOptions {
            format,
            expanded: false,
        },
        timing: true,
        last_query: None,
        names,
        total_shards,
    };

    loop {
        drop(type_ahead.take());
        let line = editor.read_line(&ShellPrompt::for_database(&shell.client.db))?;
        type_ahead = TypeAheadGuard::new();
        // Save the history now, because closing the terminal kills the shell without notice. A
        // failure to save it must not block the query.
        let _ = editor.sync_history();

        match line {
            Signal::Success(line) => match shell.execute_input(&line) {
                Ok(ShellAction::Continue) => {}
                Ok(ShellAction::Quit) => return Ok(()),
                Err(error) if matches!(error.downcast_ref(), Some(ExitError::Interrupted)) => {
                    writeln!(err, "\ncancelled")?
                }
                Err(error) => writeln!(
                    err,
                    "{} {}",
                    console::style("error:").for_stderr().red().bold(),
                    crate::commands::format_error_chain(&error)
                )?,
            },
            Signal::CtrlD => return Ok(()),
            _ => {}
        }
    }
}

/// Installs a SIGTERM handler that restores the current terminal modes and exits. It runs in a
/// separate task because the prompt blocks on keyboard input.
fn restore_terminal_on_sigterm(runtime: &Runtime) -> std::io::Result<()> {
    let _guard = runtime.enter();
    let modes = tcgetattr(std::io::stdin())?;
    let mut sigterm = signal(SignalKind::terminate())?;
    runtime.spawn(async move {
        if sigterm.recv().await.is_some() {
            // The terminal may be closed or blocked, so ignore errors and limit the wait.
            let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &modes);
            let written = tokio::task::spawn_blocking(|| {
                writeln!(std::io::stderr(), "{DISABLE_BRACKETED_PASTE}")
            });
            let _ = tokio::time::timeout(Duration::from_secs(1), written).await;
            std::process::exit(ExitError::Interrupted.code().into());
        }
    });
    Ok(())
}

impl Shell<'_> {
    /// Executes all commands and statements in `input`. Stops at the first error.
    fn execute_input(&mut self, input: &str) -> anyhow::Result<ShellAction> {
        for part in splitter::split_shell_input(input) {
            if let ShellAction::Quit = self.execute(part)? {
                return Ok(ShellAction::Quit);
            }
        }
        Ok(ShellAction::Continue)
    }

    fn execute(&mut self, line: &str) -> anyhow::Result<ShellAction> {
        if let Some(command) = line.strip_prefix('\\') {
            return self.execute_meta_command(command.trim_end_matches(';').trim());
        }
        match line.trim_end_matches(';').trim() {
            "quit" | "exit" => return Ok(ShellAction::Quit),
            "help" => return self.execute_meta_command("?"),
            _ => {}
        }

        let runtime = self.runtime;
        runtime.block_on(cancellable(async {
            for sql in splitter::split(line) {
                // Ctrl-C cancels the whole line, and may have arrived while the previous result was
                // printed.
                tokio::task::yield_now().await;
                self.run_statement(sql).await?;
                self.last_query = Some(sql.to_owned());
                if !sql
                    .get(..6)
                    .is_some_and(|word| word.eq_ignore_ascii_case("select"))
                {
                    refresh_names(&self.client, &self.names).await;
                }
            }
            Ok(())
        }))?;
        Ok(ShellAction::Continue)
    }

    fn execute_meta_command(&mut self, command: &str) -> anyhow::Result<ShellAction> {
        let (name, argument) = command
            .split_once(char::is_whitespace)
            .unwrap_or((command, ""));
        let argument = argument.trim();

        let mut err = std::io::stderr();
        match (name, argument) {
            ("q" | "quit", _) => return Ok(ShellAction::Quit),
            ("?", _) => writeln!(err, "{HELP}")?,
            ("l", _) => self.run_query("SELECT * FROM system.databases")?,
            ("d", "") => self.run_query(&list_tables_sql(&self.client.db))?,
            ("d", table) => self.describe(table)?,
            ("c", "") => writeln!(err, "current database: {}", self.client.db)?,
            ("c", name) => self.client.db = unquote_identifier(name),
            ("x", value) => {
                self.display.expanded = parse_toggle(self.display.expanded, value)?;
                writeln!(
                    err,
                    "expanded display is {}",
                    if self.display.expanded { "on" } else { "off" }
                )?;
            }
            ("timing", value) => {
                self.timing = parse_toggle(self.timing, value)?;
                writeln!(err, "timing is {}", if self.timing { "on" } else { "off" })?;
            }
            ("format", name) => match <ResultFormat as clap::ValueEnum>::from_str(name, true) {
                Ok(format) if format.is_binary() => {
                    anyhow::bail!(
                        "{name} cannot be displayed in a terminal; use: alluvium sql --format \
                         {name} '…' > FILE"
                    )
                }
                Ok(format) => self.display.format = format,
                Err(_) => {
                    anyhow::bail!("unknown format; expected table, chart, csv, json, jsonl or lp")
                }
            },
            ("watch", seconds) => self.watch(seconds)?,
            (other, _) => anyhow::bail!("unknown command \\{other}; type \\? for help"),
        }

        if matches!(name, "c" | "d") {
            self.runtime.block_on(cancellable(async {
                refresh_names(&self.client, &self.names).await;
                Ok(())
            }))?;
        }
        Ok(ShellAction::Continue)
    }

    fn describe(&self, table: &str) -> anyhow::Result<()> {
        if table.starts_with("system.") || table.starts_with("information_schema.") {
            return self.run_query(&format!("DESCRIBE {table}"));
        }
        for columns in list_columns_sql(&self.client.db, table) {
            let batches = self
                .runtime
                .block_on(cancellable(fetch_rows(&self.client, &columns)))?;
            if batches.iter().any(|batch| batch.num_rows() > 0) {
                return self.run_query(&columns);
            }
        }
        anyhow::bail!(
            "table {table} not found in database {}; type \\d to list tables",
            self.client.db
        )
    }

    /// Runs a query until it completes or Ctrl-C cancels it.
    fn run_query(&self, sql: &str) -> anyhow::Result<()> {
        self.runtime
            .block_on(cancellable(self.print_query_result(&self.client, sql)))
    }

    /// Runs a statement, after a confirmation if it cannot be undone. Declining has the effect of
    /// Ctrl-C.
    async fn run_statement(&self, sql: &str) -> anyhow::Result<()> {
        let Err(error) = self.print_query_result(&self.client, sql).await else {
            return Ok(());
        };
        if !confirm(&error.downcast::<ConfirmationRequest>()?)? {
            return Err(ExitError::Interrupted.into());
        }

        let mut client = self.client.clone();
        client.previews_irreversible = false;
        self.print_query_result(&client, sql).await
    }

    async fn print_query_result(&self, client: &Client, sql: &str) -> anyhow::Result<()> {
        let mut out = std::io::stdout().lock();
        let summary = execute_and_print(client, sql, self.display, &mut out).await?;
        if self.timing {
            writeln!(
                std::io::stderr(),
                "{}",
                summary.with_total_shards(self.total_shards)
            )?;
        }
        Ok(())
    }

    fn watch(&self, seconds: &str) -> anyhow::Result<()> {
        let invalid_interval =
            || anyhow::anyhow!("invalid interval; expected seconds, such as \\watch 1");
        let interval = if seconds.is_empty() {
            2.0
        } else {
            seconds.parse::<f64>().map_err(|_| invalid_interval())?
        };
        let interval = Duration::try_from_secs_f64(interval).map_err(|_| invalid_interval())?;

        let sql = self
            .last_query
            .as_deref()
            .ok_or_else(|| anyhow::anyhow!("no previous query to watch"))?;

        let mut out = std::io::stdout().lock();
        let result: anyhow::Result<()> = self.runtime.block_on(cancellable(async {
            loop {
                // Move the cursor home and clear the screen, so that the table is redrawn in place.
                out.write_all(b"\x1b[H\x1b[2J")?;
                let summary = execute_and_print(&self.client, sql, self.display, &mut out)
                    .await?
                    .with_total_shards(self.total_shards);
                writeln!(
                    std::io::stderr(),
                    "{summary} · every {} s, Ctrl-C to stop",
                    interval.as_secs_f64()
                )?;
                tokio::time::sleep(interval).await;
            }
        }));

        match result {
            Err(error) if matches!(error.downcast_ref(), Some(ExitError::Interrupted)) => {
                Ok(writeln!(std::io::stderr())?)
            }
            other => other,
        }
    }
}

/// Shows the effect of a statement, and returns whether the user agrees to it.
fn confirm(effect: &ConfirmationRequest) -> anyhow::Result<bool> {
    writeln!(std::io::stderr(), "{effect}")?;
    let prompt = ShellPrompt {
        label: "Continue? [y/N]".to_owned(),
        indicator: " ",
    };
    // The main editor would wait for a semicolon, and add the answer to the history.
    let mut editor = Reedline::create().with_ansi_colors(console::colors_enabled());
    Ok(match editor.read_line(&prompt)? {
        Signal::Success(answer) => matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"),
        _ => false,
    })
}

/// Runs `work` until it completes or Ctrl-C drops it. SIGTERM is not handled here: it exits the
/// process immediately, even at the prompt or while stdout is blocked.
pub(super) async fn cancellable<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::select! {
        result = work => result,
        _ = tokio::signal::ctrl_c() => Err(ExitError::Interrupted.into()),
    }
}

/// Applies an `on` or `off` argument to a setting. An empty argument toggles it.
fn parse_toggle(current: bool, value: &str) -> anyhow::Result<bool> {
    match value {
        "" => Ok(!current),
        "on" => Ok(true),
        "off" => Ok(false),
        _ => anyhow::bail!("expected on or off, got {value}"),
    }
}

/// Returns the total number of shards for the result footer, or `None` if the lookup fails.
async fn fetch_shard_count(client: &Client) -> Option<u64> {
    let batches = fetch_rows(client, "SELECT shard_id FROM system.shards")
        .await
        .ok()?;
    Some(batches.iter().map(|batch| batch.num_rows() as u64).sum())
}

/// Returns the query that lists the tables of a database.
fn list_tables_sql(database: &str) -> String {
    let filter = model::policy::system_table_filter(database);
    format!("SELECT * FROM system.tables WHERE {filter}")
}

/// Removes SQL identifier quotes from a name, if present.
fn unquote_identifier(input: &str) -> String {
    match input
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
    {
        Some(inner) => inner.replace("\"\"", "\""),
        None => input.to_owned(),
    }
}

/// Returns the candidate queries for listing a table's columns. The first treats the name as a
/// table in `database`, because table names may contain dots. The second treats it as
/// `database.table`.
fn list_columns_sql(database: &str, table: &str) -> Vec<String> {
    let build_query = |database: &str, table: &str| {
        let filter = model::policy::system_table_filter(database);
        let table = quote_literal(table);
        format!(
            "SELECT \"column\", kind, type FROM system.columns WHERE {filter} \
             AND \"table\" = {table} ORDER BY position"
        )
    };
    let mut queries = vec![build_query(database, &unquote_identifier(table))];
    let mut in_quotes = false;
    let dot = table.find(|c| {
        in_quotes ^= c == '"';
        c == '.' && !in_quotes
    });
    queries.extend(dot.map(|dot| {
        build_query(
            &unquote_identifier(&table[..dot]),
            &unquote_identifier(&table[dot + 1..]),
        )
    }));
    queries
}

fn build_editor(names: CatalogNames) -> Reedline {
    let mut keys = default_emacs_keybindings();
    keys.add_binding(
        KeyModifiers::NONE,
        KeyCode::Tab,
        ReedlineEvent::UntilFound(vec![
            ReedlineEvent::Menu("completions".to_owned()),
            ReedlineEvent::MenuNext,
        ]),
    );

    let menu = ColumnarMenu::default().with_name("completions");
    let editor = Reedline::create()
        // Without bracketed paste, a pasted tab would trigger completion.
        .use_bracketed_paste(true)
        .with_validator(Box::new(EndsWithSemicolon))
        .with_completer(Box::new(SqlCompleter { names }))
        .with_quick_completions(true)
        .with_partial_completions(true)
        .with_menu(ReedlineMenu::EngineCompleter(Box::new(menu)))
        .with_edit_mode(Box::new(Emacs::new(keys)))
        .with_ansi_colors(console::colors_enabled())
        .with_hinter(Box::new(DefaultHinter::default()));

    match open_history() {
        Some(history) => editor.with_history(Box::new(history)),
        None => editor,
    }
}

/// Opens the history file, provided that it can be made readable only by its owner. Statements may
/// contain device IDs and other sensitive values.
fn open_history() -> Option<FileBackedHistory> {
    const OWNER_ONLY: u32 = 0o600;
    let path = history_file()?;
    fs::create_dir_all(path.parent()?).ok()?;
    let file = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(OWNER_ONLY)
        .open(&path)
        .ok()?;
    // Users disable the history by linking the file to `/dev/null`.
    if !file.metadata().ok()?.is_file() {
        return None;
    }
    file.set_permissions(Permissions::from_mode(OWNER_ONLY))
        .ok()?;
    FileBackedHistory::with_file(HISTORY_LINES, path).ok()
}

fn history_file() -> Option<PathBuf> {
    let state_dir = match std::env::var_os("XDG_STATE_HOME").filter(|dir| !dir.is_empty()) {
        Some(dir) => PathBuf::from(dir),
        None => PathBuf::from(std::env::var_os("HOME")?).join(".local/state"),
    };
    Some(state_dir.join("alluvium").join("history"))
}

struct EndsWithSemicolon;

impl Validator for EndsWithSemicolon {
    fn validate(&self, line: &str) -> ValidationResult {
        let is_terminated = |last_part: &str| {
            last_part.starts_with('\\')
                || matches!(last_part, "quit" | "exit" | "help")
                || splitter::is_complete(last_part)
        };
        let is_complete = splitter::split_shell_input(line)
            .pop()
            .is_none_or(is_terminated);
        if is_complete {
            ValidationResult::Complete
        } else {
            ValidationResult::Incomplete
        }
    }
}

struct ShellPrompt {
    label: String,
    indicator: &'static str,
}

impl ShellPrompt {
    fn for_database(database: &str) -> ShellPrompt {
        let label = match database {
            model::schema::DEFAULT_DATABASE => "alluvium".to_owned(),
            name => format!("alluvium:{name}"),
        };
        ShellPrompt {
            label,
            indicator: "> ",
        }
    }
}

impl Prompt for ShellPrompt {
    fn render_prompt_left(&self) -> Cow<'_, str> {
        self.label.as_str().into()
    }

    fn render_prompt_right(&self) -> Cow<'_, str> {
        "".into()
    }

    fn render_prompt_indicator(&self, _mode: PromptEditMode) -> Cow<'_, str> {
        self.indicator.into()
    }

    fn render_prompt_multiline_indicator(&self) -> Cow<'_, str> {
        "       -> ".into()
    }

    fn render_prompt_history_search_indicator(&self, search: PromptHistorySearch) -> Cow<'_, str> {
        format!("(search: {}) ", search.term).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_commands_need_no_semicolon_but_sql_does() {
        for (line, is_complete) in [
            ("", true),
            ("\\d", true),
            ("exit", true),
            ("help", true),
            ("SELECT 1", false),
            ("SELECT 1;", true),
        ] {
            assert_eq!(
                matches!(EndsWithSemicolon.validate(line), ValidationResult::Complete),
                is_complete,
                "{line:?}"
            );
        }
    }

    #[test]
    fn explicit_on_and_off_are_idempotent() {
        for (current, value, expected) in [
            (true, "", false),
            (true, "on", true),
            (false, "on", true),
            (true, "off", false),
        ] {
            assert_eq!(
                parse_toggle(current, value).unwrap(),
                expected,
                "{current} {value:?}"
            );
        }
        assert!(parse_toggle(true, "maybe").is_err());
    }

    #[test]
    fn table_names_are_quoted_as_literals_in_catalog_queries() {
        let assert_queries = |table: &str, expected: &[&str]| {
            let queries = list_columns_sql("home", table);
            assert_eq!(queries.len(), expected.len(), "{queries:?}");
            assert!(
                queries
                    .iter()
                    .zip(expected)
                    .all(|(query, expected)| query.contains(expected)),
                "{queries:?}"
            );
        };
        assert_queries(
            "Phone",
            &["database = 'home' AND \"table\" = 'Phone' ORDER"],
        );
        assert_queries("\"a 'b \"\"c.d\"", &["\"table\" = 'a ''b \"c.d' ORDER"]);
        assert_queries(
            "sys.\"cpu\"",
            &[
                "\"table\" = 'sys.\"cpu\"' ORDER",
                "database = 'sys' AND \"table\" = 'cpu' ORDER",
            ],
        );
    }
}
