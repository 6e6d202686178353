//! The shell: statements end with `;`, commands of its own begin with `\`.
//!
//! Ctrl-C cancels the query that runs and those behind it, or clears the line; Ctrl-D or `\q` ends the shell.

use std::borrow::Cow;
use std::fs::{self, OpenOptions, Permissions};
use std::future::Future;
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use reedline::{
    ColumnarMenu, DefaultHinter, Emacs, FileBackedHistory, KeyCode, KeyModifiers, MenuBuilder, Prompt, PromptEditMode, PromptHistorySearch,
    Reedline, ReedlineEvent, ReedlineMenu, Signal, ValidationResult, Validator, default_emacs_keybindings,
};
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use super::ask::{Look, ask, rows_of};
use super::completion::{Names, Offer, refresh};
use super::typed_ahead::Held;
use super::{Format, statement};
use crate::client::Client;
use crate::exit::Exit;

const HISTORY_LINES: usize = 10_000;
/// Tells a terminal to mark what is pasted no more.
const NO_BRACKETED_PASTE: &str = "\x1b[?2004l";

const HELP: &str = "  SELECT …;          runs when the line ends with ;
  \\d                 tables of this database
  \\d TABLE           columns of a table
  \\l                 databases
  \\c NAME            use another database
  \\x [on|off]        each row as a block of lines
  \\format FORMAT     table, csv, json, jsonl
  \\timing [on|off]   the line below each answer
  \\watch SECONDS     the last query again and again, until Ctrl-C
  \\q                 leave (Ctrl-D too)";

/// The shell's state.
struct Shell<'a> {
    runtime: &'a Runtime,
    client: Client,
    look: Look,
    timing: bool,
    last: Option<String>,
    names: Names,
    shards: Option<u64>,
}

enum Next {
    Line,
    Leave,
}

pub(super) fn run(runtime: &Runtime, client: Client, format: Format) -> anyhow::Result<()> {
    end_cleanly_when_told(runtime)?;
    let mut held = Held::begin();
    let names: Names = Arc::new(RwLock::new(Vec::new()));
    // The first question also tells whether anybody is there.
    let (version, shards) = runtime.block_on(cancellable(async {
        let answer = client.send(http::Method::GET, "/ping", &[], &[], "").await?;
        let version = answer.headers().get("x-influxdb-version").and_then(|v| v.to_str().ok()).unwrap_or_default().to_owned();
        refresh(&client, &names).await;
        Ok((version, count_of_shards(&client).await))
    }))?;
    let mut err = std::io::stderr();
    writeln!(err, "alluvium {version} at {} · \\? for help, Ctrl-D to leave", client.url())?;
    let mut editor = editor(names.clone());
    let mut shell = Shell { runtime, client, look: Look { format, expanded: false }, timing: true, last: None, names, shards };
    loop {
        drop(held.take());
        let line = editor.read_line(&Words { database: shell.client.db.clone() })?;
        held = Held::begin();
        // Now, for a terminal that is closed ends the shell without a word. A history that cannot be kept is no reason not to answer.
        let _ = editor.sync_history();
        match line {
            Signal::Success(line) => match shell.obey_all(&line) {
                Ok(Next::Line) => {}
                Ok(Next::Leave) => return Ok(()),
                Err(error) if matches!(error.downcast_ref(), Some(Exit::Interrupted)) => writeln!(err, "\ncancelled")?,
                Err(error) => writeln!(err, "{} {}", console::style("error:").for_stderr().red().bold(), crate::commands::told(&error))?,
            },
            Signal::CtrlD => return Ok(()),
            _ => {}
        }
    }
}

/// Has SIGTERM leave the terminal as it is now. It ends the process from the side: the prompt waits for nothing but keys.
fn end_cleanly_when_told(runtime: &Runtime) -> std::io::Result<()> {
    let _inside = runtime.enter();
    let (modes, mut told) = (tcgetattr(std::io::stdin())?, signal(SignalKind::terminate())?);
    runtime.spawn(async move {
        if told.recv().await.is_some() {
            // The terminal may be gone, or take nothing: the end does not wait for it.
            let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &modes);
            let written = tokio::task::spawn_blocking(|| writeln!(std::io::stderr(), "{NO_BRACKETED_PASTE}"));
            let _ = tokio::time::timeout(Duration::from_secs(1), written).await;
            std::process::exit(Exit::Interrupted.code().into());
        }
    });
    Ok(())
}

impl Shell<'_> {
    /// Ends at the first error.
    fn obey_all(&mut self, typed: &str) -> anyhow::Result<Next> {
        for part in statement::commands_and_sql(typed) {
            if let Next::Leave = self.obey(part)? {
                return Ok(Next::Leave);
            }
        }
        Ok(Next::Line)
    }

    fn obey(&mut self, line: &str) -> anyhow::Result<Next> {
        if let Some(command) = line.strip_prefix('\\') {
            return self.obey_meta(command.trim_end_matches(';').trim());
        }
        match line.trim_end_matches(';').trim() {
            "quit" | "exit" => return Ok(Next::Leave),
            "help" => return self.obey_meta("?"),
            _ => {}
        }
        let runtime = self.runtime;
        runtime.block_on(cancellable(async {
            for sql in statement::split(line) {
                // Ctrl-C is for the whole line, and may have come while the last rows were printed.
                tokio::task::yield_now().await;
                self.answer(sql).await?;
                self.last = Some(sql.to_owned());
                if !sql.get(..6).is_some_and(|word| word.eq_ignore_ascii_case("select")) {
                    refresh(&self.client, &self.names).await;
                }
            }
            Ok(())
        }))?;
        Ok(Next::Line)
    }

    fn obey_meta(&mut self, command: &str) -> anyhow::Result<Next> {
        let (name, argument) = command.split_once(char::is_whitespace).unwrap_or((command, ""));
        let argument = argument.trim();
        let mut err = std::io::stderr();
        match (name, argument) {
            ("q" | "quit", _) => return Ok(Next::Leave),
            ("?", _) => writeln!(err, "{HELP}")?,
            ("l", _) => self.ask("SELECT * FROM system.databases")?,
            ("d", "") => self.ask(&tables_of(&self.client.db))?,
            ("d", table) => self.describe(table)?,
            ("c", "") => writeln!(err, "this is database {}", self.client.db)?,
            ("c", name) => self.client.db = unquoted(name),
            ("x", asked) => {
                self.look.expanded = switched(self.look.expanded, asked)?;
                writeln!(err, "each row as {}", if self.look.expanded { "a block of lines" } else { "a line" })?;
            }
            ("timing", asked) => {
                self.timing = switched(self.timing, asked)?;
                writeln!(err, "the line below each answer is {}", if self.timing { "on" } else { "off" })?;
            }
            ("format", name) => match <Format as clap::ValueEnum>::from_str(name, true) {
                Ok(Format::Parquet | Format::Arrow) => {
                    anyhow::bail!("a terminal cannot show {name}: alluvium sql --format {name} '…' > FILE")
                }
                Ok(format) => self.look.format = format,
                Err(_) => anyhow::bail!("no such format: table, csv, json, jsonl"),
            },
            ("watch", seconds) => self.watch(seconds)?,
            (other, _) => anyhow::bail!("no such command: \\{other} (\\? tells which there are)"),
        }
        if matches!(name, "c" | "d") {
            self.runtime.block_on(cancellable(async {
                refresh(&self.client, &self.names).await;
                Ok(())
            }))?;
        }
        Ok(Next::Line)
    }

    fn describe(&self, table: &str) -> anyhow::Result<()> {
        if table.starts_with("system.") || table.starts_with("information_schema.") {
            return self.ask(&format!("DESCRIBE {table}"));
        }
        for columns in columns_of(&self.client.db, table) {
            let found = self.runtime.block_on(cancellable(rows_of(&self.client, &columns)))?;
            if found.iter().any(|batch| batch.num_rows() > 0) {
                return self.ask(&columns);
            }
        }
        anyhow::bail!("database {} has no table {table}: \\d lists those that it has", self.client.db)
    }

    /// Asks until there is an answer or Ctrl-C.
    fn ask(&self, sql: &str) -> anyhow::Result<()> {
        self.runtime.block_on(cancellable(self.answer(sql)))
    }

    async fn answer(&self, sql: &str) -> anyhow::Result<()> {
        let mut out = std::io::stdout().lock();
        let answered = ask(&self.client, sql, self.look, &mut out).await?;
        if self.timing {
            writeln!(std::io::stderr(), "{}", answered.of_shards(self.shards))?;
        }
        Ok(())
    }

    fn watch(&self, seconds: &str) -> anyhow::Result<()> {
        let wrong = || anyhow::anyhow!("write it like \\watch 1");
        let pause = if seconds.is_empty() { 2.0 } else { seconds.parse::<f64>().map_err(|_| wrong())? };
        let pause = Duration::try_from_secs_f64(pause).map_err(|_| wrong())?;
        let sql = self.last.as_deref().ok_or_else(|| anyhow::anyhow!("there is no query yet to watch"))?;
        let mut out = std::io::stdout().lock();
        let watched: anyhow::Result<()> = self.runtime.block_on(cancellable(async {
            loop {
                // Home and clear: the table stands still while its figures change.
                out.write_all(b"\x1b[H\x1b[2J")?;
                let answered = ask(&self.client, sql, self.look, &mut out).await?;
                let answered = answered.of_shards(self.shards);
                writeln!(std::io::stderr(), "{answered} · every {} s, Ctrl-C ends", pause.as_secs_f64())?;
                tokio::time::sleep(pause).await;
            }
        }));
        match watched {
            Err(error) if matches!(error.downcast_ref(), Some(Exit::Interrupted)) => Ok(writeln!(std::io::stderr())?),
            other => other,
        }
    }
}

/// Runs to the end or until Ctrl-C, which drops the work. SIGTERM stays what it is: it ends the program at once, also at the shell's
/// prompt and while nobody reads the rows that it prints.
pub(super) async fn cancellable<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::select! {
        done = work => done,
        _ = tokio::signal::ctrl_c() => Err(Exit::Interrupted.into()),
    }
}

/// What is on or off, after a command that may say which; else the other one.
fn switched(now: bool, asked: &str) -> anyhow::Result<bool> {
    match asked {
        "" => Ok(!now),
        "on" => Ok(true),
        "off" => Ok(false),
        _ => anyhow::bail!("on or off, not {asked}"),
    }
}

/// For the line below answers, which says less where this is not known.
async fn count_of_shards(client: &Client) -> Option<u64> {
    let batches = rows_of(client, "SELECT shard_id FROM system.shards").await.ok()?;
    Some(batches.iter().map(|batch| batch.num_rows() as u64).sum())
}

/// Asks for the tables of a database.
fn tables_of(database: &str) -> String {
    format!("SELECT * FROM system.tables WHERE \"database\" = {}", quoted(database))
}

/// A name as a text of SQL.
fn quoted(name: &str) -> String {
    format!("'{}'", name.replace('\'', "''"))
}

/// A name as it was typed, perhaps in quotes as in SQL.
fn unquoted(typed: &str) -> String {
    match typed.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(inner) => inner.replace("\"\"", "\""),
        None => typed.to_owned(),
    }
}

/// Asks for the columns of a table of this database, then for those of another's: a name may have dots of its own.
fn columns_of(database: &str, table: &str) -> Vec<String> {
    let of = |database: &str, table: &str| {
        let (database, table) = (quoted(database), quoted(table));
        format!(
            "SELECT \"column\", kind, type FROM system.columns WHERE \"database\" = {database} AND \"table\" = {table} ORDER BY position"
        )
    };
    let mut questions = vec![of(database, &unquoted(table))];
    let mut in_quotes = false;
    let dot = table.find(|c| {
        in_quotes ^= c == '"';
        c == '.' && !in_quotes
    });
    questions.extend(dot.map(|dot| of(&unquoted(&table[..dot]), &unquoted(&table[dot + 1..]))));
    questions
}

fn editor(names: Names) -> Reedline {
    let mut keys = default_emacs_keybindings();
    keys.add_binding(
        KeyModifiers::NONE,
        KeyCode::Tab,
        ReedlineEvent::UntilFound(vec![ReedlineEvent::Menu("offers".to_owned()), ReedlineEvent::MenuNext]),
    );
    let menu = ColumnarMenu::default().with_name("offers");
    let editor = Reedline::create()
        // A tab in what is pasted would ask for a completion.
        .use_bracketed_paste(true)
        .with_validator(Box::new(EndsWithSemicolon))
        .with_completer(Box::new(Offer { names }))
        .with_quick_completions(true)
        .with_partial_completions(true)
        .with_menu(ReedlineMenu::EngineCompleter(Box::new(menu)))
        .with_edit_mode(Box::new(Emacs::new(keys)))
        .with_ansi_colors(console::colors_enabled())
        .with_hinter(Box::new(DefaultHinter::default()));
    match history() {
        Some(history) => editor.with_history(Box::new(history)),
        None => editor,
    }
}

/// What was asked before, if it can be kept where only this user reads it: statements name devices and what is known of them.
fn history() -> Option<FileBackedHistory> {
    const OWNER_ONLY: u32 = 0o600;
    let path = history_file()?;
    fs::create_dir_all(path.parent()?).ok()?;
    let file = OpenOptions::new().append(true).create(true).mode(OWNER_ONLY).open(&path).ok()?;
    // Who wants none makes it a link to /dev/null.
    if !file.metadata().ok()?.is_file() {
        return None;
    }
    file.set_permissions(Permissions::from_mode(OWNER_ONLY)).ok()?;
    FileBackedHistory::with_file(HISTORY_LINES, path).ok()
}

fn history_file() -> Option<PathBuf> {
    let folder = match std::env::var_os("XDG_STATE_HOME").filter(|dir| !dir.is_empty()) {
        Some(dir) => PathBuf::from(dir),
        None => PathBuf::from(std::env::var_os("HOME")?).join(".local/state"),
    };
    Some(folder.join("alluvium").join("history"))
}

struct EndsWithSemicolon;

impl Validator for EndsWithSemicolon {
    fn validate(&self, line: &str) -> ValidationResult {
        let is_whole = |last: &str| last.starts_with('\\') || matches!(last, "quit" | "exit" | "help") || statement::is_complete(last);
        let done = statement::commands_and_sql(line).pop().is_none_or(is_whole);
        if done { ValidationResult::Complete } else { ValidationResult::Incomplete }
    }
}

struct Words {
    database: String,
}

impl Prompt for Words {
    fn render_prompt_left(&self) -> Cow<'_, str> {
        match self.database.as_str() {
            model::schema::DEFAULT_DATABASE => "alluvium".into(),
            name => format!("alluvium:{name}").into(),
        }
    }

    fn render_prompt_right(&self) -> Cow<'_, str> {
        "".into()
    }

    fn render_prompt_indicator(&self, _mode: PromptEditMode) -> Cow<'_, str> {
        "> ".into()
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
    fn enter_ends_commands_at_once_and_sql_at_its_semicolon() {
        for (line, done) in [("", true), ("\\d", true), ("exit", true), ("help", true), ("SELECT 1", false), ("SELECT 1;", true)] {
            assert_eq!(matches!(EndsWithSemicolon.validate(line), ValidationResult::Complete), done, "{line:?}");
        }
    }

    #[test]
    fn on_is_on_also_where_it_was_already() {
        for (now, asked, then) in [(true, "", false), (true, "on", true), (false, "on", true), (true, "off", false)] {
            assert_eq!(switched(now, asked).unwrap(), then, "{now} {asked:?}");
        }
        assert!(switched(true, "maybe").is_err());
    }

    #[test]
    fn table_names_are_texts_to_the_catalog() {
        let asks = |table: &str, of: &[&str]| {
            let questions = columns_of("home", table);
            assert_eq!(questions.len(), of.len(), "{questions:?}");
            assert!(questions.iter().zip(of).all(|(question, of)| question.contains(of)), "{questions:?}");
        };
        asks("Phone", &["\"database\" = 'home' AND \"table\" = 'Phone' ORDER"]);
        asks("\"a 'b \"\"c.d\"", &["\"table\" = 'a ''b \"c.d' ORDER"]);
        asks("sys.\"cpu\"", &["\"table\" = 'sys.\"cpu\"' ORDER", "\"database\" = 'sys' AND \"table\" = 'cpu' ORDER"]);
    }
}
