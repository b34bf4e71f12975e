//! `watch`, also of several ranges at once that are typed in, and with a command to run for each change.

use std::ffi::OsString;
use std::io::{BufRead, stdin};
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kelson::client::prefix_end;
use kelson::proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use kelson::proto::mvccpb::Event;
use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;

use super::client::{self, Client, Error};
use super::get::ANYTHING;
use super::print::{Format, Printer, Text};
use super::resumable_watch::Changes;
use super::split::words;
use super::{exec, json};
use crate::args::quote::quote;
use crate::args::{Command, ExitError, Given, exit, int, note, print, switch};

/// `watch`.
pub const WATCH: Command = Command {
    name: "watch",
    usage: "[options] [key or prefix] [range_end] [--] [exec-command arg1 arg2 ...]",
    short: "Watches events stream on keys or prefixes",
    group: super::KEYS,
    flags: &[
        switch("interactive", "Interactive mode").short('i'),
        switch("prefix", "Watch on a prefix if prefix is set"),
        int("rev", "0", "Revision to start watching"),
        switch("prev-kv", "get the previous key-value pair before the event happens"),
        switch("progress-notify", "get periodic watch progress notification from server"),
    ],
    run: Some(|given| Box::pin(watch(given))),
    ..Command::EMPTY
};

/// Stands for a key, and for the end of a range, where none are given.
const VARIABLES: [&str; 2] = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];
const NO_REQUEST: &str = "bad number of arguments";

/// One range to watch.
struct Watch {
    create: WatchCreateRequest,
    /// To run for every change.
    command: Vec<Bytes>,
}

async fn watch(given: Given) -> Result<(), ExitError> {
    let variables = VARIABLES.map(|name| std::env::var_os(name).unwrap_or_default().into_vec());
    if variables[0].is_empty() && !variables[1].is_empty() {
        let reason = format!("ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}", quote(&variables[1]));
        return Err(ExitError::args(reason));
    }
    let variables: Vec<Bytes> = variables.into_iter().filter(|text| !text.is_empty()).map(Bytes::from).collect();
    if given.is_on("interactive") {
        return interactive(given, &variables).await;
    }
    let watch = Watch::new(&given, &variables).map_err(ExitError::args)?;
    let (client, printer) = client::open(&given).await?;
    let (_progress, asked) = mpsc::channel(1);
    watch.follow(&client, &printer, asked).await?;
    Err(ExitError::new(exit::INTERRUPTED, "watch is canceled by the server"))
}

/// Takes `watch …` and `progress` from standard input, a line each.
async fn interactive(given: Given, variables: &[Bytes]) -> Result<(), ExitError> {
    let (client, printer) = client::open(&given).await?;
    let mut watches = FuturesUnordered::new();
    let mut progress: Vec<mpsc::Sender<()>> = Vec::new();
    let mut line = tokio::task::spawn_blocking(read_line);
    loop {
        let read = tokio::select! {
            read = &mut line => read.map_err(ExitError::error)?,
            Some(ended) = watches.next() => {
                let ended: Result<(), ExitError> = ended;
                ended?;
                continue;
            }
        };
        let read =
            read.map_err(|reason| ExitError::new(exit::INPUT, format!("error reading watch request line: {reason}")))?;
        line = tokio::task::spawn_blocking(read_line);
        let (words, shown) = (words(&read)?, String::from_utf8_lossy(&read));
        match words.first().map(|word| &word[..]) {
            None => note(&format!("Invalid command: {shown} (watch and progress supported)")),
            Some(b"watch") if words.len() < 2 && variables.is_empty() => {
                note(&format!("Invalid command {shown} (command type or key is not provided)"));
            }
            Some(b"watch") => {
                let words = words.into_iter().skip(1).map(OsString::from_vec).collect();
                let asked = Given::read(&[&WATCH], words).map_err(ExitError::args)?;
                match Watch::new(&asked, variables) {
                    Err(reason) if reason.starts_with(NO_REQUEST) => return Err(ExitError::args(reason)),
                    Err(reason) => note(&format!("Invalid command {shown} ({reason})")),
                    Ok(watch) => {
                        let (sender, receiver) = mpsc::channel(1);
                        progress.push(sender);
                        let (client, printer) = (&client, &printer);
                        watches.push(async move { watch.follow(client, printer, receiver).await });
                    }
                }
            }
            Some(b"progress") => {
                // Whoever has been asked already and did not answer yet need not be asked again; who ended cannot.
                progress.retain(|asked| !matches!(asked.try_send(()), Err(mpsc::error::TrySendError::Closed(()))));
            }
            Some(_) => note(&format!("Invalid command {shown} (only support watch)")),
        }
    }
}

fn read_line() -> Result<Vec<u8>, String> {
    let mut line = Vec::new();
    stdin().lock().read_until(b'\n', &mut line).map_err(|error| error.to_string())?;
    line.pop_if(|last| *last == b'\n').map(|_| line).ok_or_else(|| "EOF".to_owned())
}

impl Watch {
    /// What the arguments ask for; behind a `--` is the command.
    fn new(given: &Given, variables: &[Bytes]) -> Result<Self, String> {
        let (keys, command) = given.args.split_at(given.before_dashes.unwrap_or(given.args.len()));
        if given.before_dashes.is_some() && command.is_empty() {
            return Err(format!("{NO_REQUEST} (found separator --, but no commands)"));
        }
        let keys = match variables {
            [] => keys,
            variables if keys.is_empty() => variables,
            _ => return Err(format!("{NO_REQUEST} (found conflicting environment key)")),
        };
        let key = keys.first().ok_or_else(|| NO_REQUEST.to_owned())?.clone();
        let prefix = given.is_on("prefix");
        let (key, range_end) = match keys {
            [_, _] if prefix => return Err("`range_end` and `--prefix` are mutually exclusive".to_owned()),
            [_, end] => (key, end.clone()),
            _ if prefix && key.is_empty() => (ANYTHING, ANYTHING),
            _ if prefix => (key.clone(), prefix_end(&key)),
            _ => (key, Bytes::new()),
        };
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: given.int("rev"),
            prev_kv: given.is_on("prev-kv"),
            progress_notify: given.is_on("progress-notify"),
            ..WatchCreateRequest::default()
        };
        Ok(Self { create, command: command.to_vec() })
    }

    /// Prints what changes until the member ends it.
    async fn follow(self, client: &Client, printer: &Printer, mut asked: mpsc::Receiver<()>) -> Result<(), ExitError> {
        let mut changes = Changes::new(self.create.clone());
        loop {
            let answer = tokio::select! {
                answer = changes.next(client) => answer,
                Some(()) = asked.recv() => {
                    changes.ask_for_progress();
                    continue;
                }
            };
            match answer {
                Ok(answer) => {
                    self.show(printer, &answer).await?;
                    if answer.canceled {
                        return Ok(());
                    }
                }
                Err(error) => {
                    note(&format!("watch was canceled ({error})"));
                    return Ok(());
                }
            }
        }
    }

    async fn show(&self, printer: &Printer, answer: &WatchResponse) -> Result<(), ExitError> {
        if answer.canceled {
            note(&format!("watch was canceled ({})", why_canceled(answer)));
        }
        let is_progress = answer.events.is_empty() && !answer.canceled && answer.compact_revision == 0;
        let revision = answer.header.map(|header| header.revision).unwrap_or_default();
        if is_progress && revision != 0 {
            print(format!("progress notify: {revision}\n"))?;
        }
        print(shown(printer, answer)?.0)?;
        if self.command.is_empty() {
            return Ok(());
        }
        for event in &answer.events {
            run(&self.command, revision, event).await?;
        }
        Ok(())
    }
}

/// Why a watch was canceled.
pub fn why_canceled(answer: &WatchResponse) -> String {
    match answer.cancel_reason.as_str() {
        _ if answer.compact_revision != 0 => "etcdserver: mvcc: required revision has been compacted".to_owned(),
        "" => "etcdserver: mvcc: required revision is a future revision".to_owned(),
        // It never began, and all of the error is in there.
        reason if answer.created => reason.to_owned(),
        reason => Error::Refused(Status::failed_precondition(reason)).to_string(),
    }
}

fn shown(printer: &Printer, answer: &WatchResponse) -> Result<Text, ExitError> {
    let mut text = Text::default();
    match printer.format {
        Format::Simple => {
            for event in &answer.events {
                text.line(event.r#type().as_str_name());
                event.prev_kv.iter().chain(&event.kv).for_each(|key| printer.key(&mut text, key));
            }
        }
        Format::Fields => {
            printer.header(&mut text, answer.header.as_ref());
            for event in &answer.events {
                text.field("Type", event.r#type().as_str_name());
                event.prev_kv.iter().for_each(|key| printer.key_fields(&mut text, "Prev", key));
                event.kv.iter().for_each(|key| printer.key_fields(&mut text, "", key));
            }
        }
        Format::Json => text.line(in_json(answer)),
        Format::Protobuf => {
            let answer = WatchResponse { watch_id: 0, cancel_reason: String::new(), ..answer.clone() };
            text.add(answer.encode_to_vec());
        }
        Format::Table => return Err(printer.unsupported()),
    }
    Ok(text)
}

/// As Go writes its client's type, whose fields have no other names.
fn in_json(answer: &WatchResponse) -> String {
    let header = answer.header.unwrap_or_default();
    let events = answer.events.iter().map(|event| json::message("mvccpb.Event", event));
    let events = if answer.events.is_empty() { "null".to_owned() } else { json::list(events) };
    json::object(&[
        ("Header", json::message("etcdserverpb.ResponseHeader", &header)),
        ("Events", events),
        ("CompactRevision", answer.compact_revision.to_string()),
        ("Canceled", answer.canceled.to_string()),
        ("Created", answer.created.to_string()),
        ("CancelReason", json::string(&answer.cancel_reason)),
    ])
}

/// Runs the command for one change, which it finds in its environment.
async fn run(command: &[Bytes], revision: i64, event: &Event) -> Result<(), ExitError> {
    let key = event.kv.clone().unwrap_or_default();
    let environment = [
        ("ETCD_WATCH_REVISION", revision.to_string()),
        ("ETCD_WATCH_EVENT_TYPE", quote(event.r#type().as_str_name())),
        ("ETCD_WATCH_KEY", quote(key.key())),
        ("ETCD_WATCH_VALUE", quote(key.value())),
    ];
    let Err(failure) = exec::run(command, environment).await else { return Ok(()) };
    let words: Vec<_> = command.iter().map(quote).collect();
    note(&format!("command [{}] error ({})", words.join(" "), failure.text.unwrap_or_default()));
    Err(ExitError::silent(exit::ERROR))
}
