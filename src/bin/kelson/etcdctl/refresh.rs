//! `--watch`: a table that is drawn anew every few seconds, in which stands out what has changed. etcdctl has no such flag, so that nothing
//! here needs to look like anything of its.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal};
use std::time::Duration;

use futures_util::future::join_all;
use kelson::internal::backup::timestamp;
use kelson::internal::base::clock::Clock;
use kelson::internal::base::escape;
use tokio::time::sleep;

use super::client::{Client, Error, Settings};
use super::print::Format;
use crate::args::{ExitError, Flag, Given, exit, interval, print};
use crate::table::{heading, marked, table};
use crate::terminal::{self, Screen};

/// The flag. Help has what etcdctl's has.
pub const WATCH: Flag =
    interval("watch", "2", "draw the table again and again, with a pause of so many seconds").hidden();

/// Nobody can read faster.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Enough for a list of URLs or an error.
const CELL_BYTES_MAX: usize = 512;

/// What there is to see at one time.
pub struct Sheet {
    titles: &'static [&'static str],
    /// Each is known by its first value.
    rows: Vec<Vec<String>>,
    /// Who has none, and why, a line each.
    missing: Vec<String>,
}

impl Sheet {
    /// A table.
    pub fn new(titles: &'static [&'static str], rows: impl IntoIterator<Item = Vec<String>>) -> Self {
        let rows = rows.into_iter().map(|row| row.iter().map(|value| printable(value)).collect()).collect();
        Self { titles, rows, missing: Vec::new() }
    }

    /// Its text for a terminal, where it lies on its side if it is too wide; `before` is what was there to see last.
    fn on_terminal(&self, before: Option<&Self>, columns: usize) -> String {
        let changes = before.map(|before| changes(&self.rows, &before.rows));
        let is_marked = |row: usize, column: usize| changes.as_ref().is_some_and(|changes| changes[row][column]);
        let width = |table: &str| table.lines().next().map_or(0, |line| line.chars().count());
        let titles: Vec<_> = self.titles.iter().map(|title| heading(title)).collect();
        let upright = marked(&titles, &self.rows, is_marked);
        if width(&upright) <= columns {
            return upright;
        }
        let line = |at: usize| -> Vec<String> {
            let values = self.rows.iter().map(|row| row[at].clone());
            [titles[at].clone()].into_iter().chain(values).collect()
        };
        let lines: Vec<_> = (1..titles.len()).map(line).collect();
        let aside = marked(&line(0), &lines, |row, column| column > 0 && is_marked(column - 1, row + 1));
        if width(&aside) < width(&upright) { aside } else { upright }
    }
}

/// What is otherwise than it was, by row and column.
fn changes(now: &[Vec<String>], before: &[Vec<String>]) -> Vec<Vec<bool>> {
    let known: BTreeSet<_> = before.iter().collect();
    let named: BTreeMap<_, _> = before.iter().map(|row| (&row[0], row)).collect();
    let changed = |row: &Vec<String>| match named.get(&row[0]) {
        // Several may have the same name.
        _ if known.contains(row) => vec![false; row.len()],
        Some(earlier) => row.iter().zip(*earlier).map(|(now, before)| now != before).collect(),
        None => vec![true; row.len()],
    };
    now.iter().map(changed).collect()
}

/// Escapes and truncates a table cell or an error.
fn printable(text: &str) -> String {
    let mut text = escape::text(text);
    escape::truncate(&mut text, CELL_BYTES_MAX);
    text
}

/// Runs `once`; or with the flag shows what `look` finds, again and again: on a terminal in one place until somebody types `q` or Control-C,
/// elsewhere one below the other. A cluster that does not answer is asked again.
pub async fn run(
    given: Given,
    once: impl AsyncFnOnce(Given) -> Result<(), ExitError>,
    look: impl AsyncFn(&Settings) -> Result<Sheet, ExitError>,
) -> Result<(), ExitError> {
    let Some(pause) = given.interval(WATCH.name) else { return once(given).await };
    let settings = Settings { is_quiet: true, ..Settings::new(&given).await? };
    if !matches!(settings.printer.format, Format::Simple | Format::Table) {
        let reason = "--watch shows tables: leave out --write-out, or make it table";
        return Err(ExitError::new(exit::FEATURE, reason));
    }
    let pause = pause.max(INTERVAL_MIN);
    if !io::stdout().is_terminal() {
        return follow(&settings, pause, look, false).await;
    }
    let _screen = Screen::open()?;
    tokio::select! {
        ended = follow(&settings, pause, look, true) => ended,
        () = terminal::left() => Ok(()),
    }
}

/// Ends only when nobody takes what is shown.
async fn follow(
    settings: &Settings,
    pause: Duration,
    look: impl AsyncFn(&Settings) -> Result<Sheet, ExitError>,
    is_terminal: bool,
) -> Result<(), ExitError> {
    let clock = Clock::system();
    let mut before: Option<Sheet> = None;
    loop {
        let found = look(settings).await;
        let time = timestamp::format(clock.unix_millis());
        let (text, missing) = match &found {
            Ok(sheet) if is_terminal => {
                (sheet.on_terminal(before.as_ref(), terminal::size()[0]), sheet.missing.clone())
            }
            Ok(sheet) => (table(sheet.titles, &sheet.rows), sheet.missing.clone()),
            Err(failure) => (String::new(), failure.text.iter().cloned().collect()),
        };
        let missing: String = missing.iter().map(|line| printable(line) + "\n").collect();
        let frame = format!("{time}\n{text}{missing}");
        print(if is_terminal { terminal::fit(&frame, terminal::size()) } else { frame + "\n" })?;
        before = found.ok().or(before);
        sleep(pause).await;
    }
}

/// Asks all endpoints at the same time; each that answers has a row.
pub async fn ask_each<T>(
    settings: &Settings,
    titles: &'static [&'static str],
    ask: impl AsyncFn(&Client) -> Result<T, Error>,
    row: impl Fn(&str, &T) -> Vec<String>,
) -> Result<Sheet, ExitError> {
    let ask_one = &ask;
    let asked = settings.each().await?.into_iter().map(|endpoint| async move {
        let answer = self::ask(settings, std::slice::from_ref(&endpoint), ask_one).await;
        (endpoint, answer)
    });
    let (mut rows, mut missing) = (Vec::new(), Vec::new());
    for (endpoint, answer) in join_all(asked).await {
        match answer {
            Ok(answer) => rows.push(row(&endpoint, &answer)),
            Err(failure) => missing.push(format!("{endpoint}: {}", failure.text.unwrap_or_default())),
        }
    }
    Ok(Sheet { missing, ..Sheet::new(titles, rows) })
}

/// Asks one of the endpoints. What became of the connections is told with the error, for the client itself is quiet.
pub async fn ask<T>(
    settings: &Settings,
    endpoints: &[String],
    ask: impl AsyncFn(&Client) -> Result<T, Error>,
) -> Result<T, ExitError> {
    let client = settings.client(endpoints).await?;
    ask(&client).await.map_err(|error| {
        let trouble = match error {
            Error::Deadline => client.trouble(),
            Error::Refused(_) => None,
        };
        ExitError::error(trouble.unwrap_or_else(|| error.to_string()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sheet(rows: &[[&str; 3]]) -> Sheet {
        Sheet::new(&["endpoint", "raft_term", "errors"], rows.iter().map(|row| row.map(str::to_owned).to_vec()))
    }

    /// What stands out on a terminal.
    fn marked_values(text: &str) -> Vec<&str> {
        let marks = text.split("\x1b[7m").skip(1);
        marks.map(|mark| mark.split("\x1b[0m").next().unwrap().trim()).collect()
    }

    #[test]
    fn what_has_changed_stands_out() {
        let before = sheet(&[["a", "1", ""], ["b", "1", ""], ["b", "2", ""]]);
        assert_eq!(marked_values(&before.on_terminal(None, 80)), [""; 0], "nobody knows what was before");
        let now = sheet(&[["b", "2", ""], ["a", "3", ""], ["c", "1", "x"], ["b", "1", ""]]);
        assert_eq!(marked_values(&now.on_terminal(Some(&before), 80)), ["3", "c", "1", "x"]);
        assert_eq!(marked_values(&before.on_terminal(Some(&before), 80)), [""; 0]);
    }

    #[test]
    fn a_table_that_is_too_wide_lies_on_its_side() {
        let before = sheet(&[["a:1", "1", "none of \x1b"]]);
        let now = sheet(&[["a:1", "2", "none of \x1b"]]);
        let lines = |columns| {
            let text = now.on_terminal(Some(&before), columns);
            text.lines().map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(lines(80)[1], "│ ENDPOINT │ RAFT TERM │    ERRORS    │");
        let aside = lines(30);
        assert_eq!(aside[1], "│ ENDPOINT  │     a:1      │");
        assert_eq!(aside[3], "│ RAFT TERM │\x1b[7m            2 \x1b[0m│");
        assert_eq!(aside[4], r"│    ERRORS │ none of \x1b │");
    }
}
