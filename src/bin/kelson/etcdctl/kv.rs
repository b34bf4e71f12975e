//! `put`, `del` and `compaction`.

use std::io::{Read, stdin};
use std::time::Duration;

use bytes::Bytes;
use kelson::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
};

use super::client;
use super::get::{both_ends, choose_one};
use super::print::{Printer, Text};
use crate::args::quote::quote;
use crate::args::{Command, ExitError, Given, number, print, switch, text};

/// How long whoever deletes a range can think better of it.
const REGRET: Duration = Duration::from_secs(2);

/// `put`.
pub const PUT: Command = Command {
    name: "put",
    usage: "[options] <key> <value> (<value> can also be given from stdin)",
    short: "Puts the given key into the store",
    long: "
Puts the given key into the store.

When <value> begins with '-', <value> is interpreted as a flag.
Insert '--' for workaround:

$ put <key> -- <value>
$ put -- <key> <value>

If <value> isn't given as a command line argument and '--ignore-value' is not specified,
this command tries to read the value from standard input.

If <lease> isn't given as a command line argument and '--ignore-lease' is not specified,
this command tries to read the value from standard input.

For example,
$ cat file | put <key>
will store the content of the file to <key>.
",
    group: super::KEYS,
    flags: &[
        text("lease", "0", "lease ID (in hexadecimal) to attach to the key"),
        switch("prev-kv", "return the previous key-value pair before modification"),
        switch("ignore-value", "updates the key using its current value"),
        switch("ignore-lease", "updates the key using its current lease"),
    ],
    run: Some(|given| Box::pin(put(given))),
    ..Command::EMPTY
};

/// `del`.
pub const DEL: Command = Command {
    name: "del",
    usage: "[options] <key> [range_end]",
    short: "Removes the specified key or range of keys [key, range_end)",
    group: super::KEYS,
    flags: &[
        switch("prefix", "delete keys with matching prefix"),
        switch("prev-kv", "return deleted key-value pairs"),
        switch("from-key", "delete keys that are greater than or equal to the given key using byte compare"),
        switch("range", "delete range of keys"),
    ],
    run: Some(|given| Box::pin(del(given))),
    ..Command::EMPTY
};

/// `compaction`.
pub const COMPACTION: Command = Command {
    name: "compaction",
    usage: "[options] <revision>",
    short: "Compacts the event history in etcd",
    group: super::KEYS,
    flags: &[switch("physical", "'true' to wait for compaction to physically remove all old revisions")],
    run: Some(|given| Box::pin(compaction(given))),
    ..Command::EMPTY
};

async fn put(given: Given) -> Result<(), ExitError> {
    let request = put_request(&given, stdin())?;
    let (client, printer) = client::open(&given).await?;
    let answer = client.put(request).await?;
    let fields = |text: &mut Text| put_fields(&printer, text, &answer);
    printer.show("PutResponse", &answer, |text| put_simple(&printer, text, &answer), Some(&fields))
}

/// For people.
pub fn put_simple(printer: &Printer, text: &mut Text, answer: &PutResponse) {
    text.line("OK");
    answer.prev_kv.iter().for_each(|before| printer.key(text, before));
}

/// For programs.
pub fn put_fields(printer: &Printer, text: &mut Text, answer: &PutResponse) {
    printer.header(text, answer.header.as_ref());
    answer.prev_kv.iter().for_each(|before| printer.key_fields(text, "Prev", before));
}

/// What the arguments ask for, with the value from `input` if they have none; also a line of a transaction.
pub fn put_request(given: &Given, mut input: impl Read) -> Result<PutRequest, ExitError> {
    let needs = || ExitError::args("put command needs 1 argument and input from stdin or 2 arguments");
    let key = given.args.first().ok_or_else(needs)?.clone();
    let ignore_value = given.is_on("ignore-value");
    if ignore_value && given.args.len() > 1 {
        return Err(ExitError::args("put command needs only 1 argument when 'ignore-value' is set"));
    }
    let value = match given.args.get(1) {
        _ if ignore_value => Bytes::new(),
        Some(value) => value.clone(),
        None => {
            let mut value = Vec::new();
            input.read_to_end(&mut value).map_err(|_| needs())?;
            if value.is_empty() {
                return Err(needs());
            }
            value.into()
        }
    };
    let lease = number::int(given.text("lease"), 16);
    let lease = lease.map_err(|error| ExitError::args(format!("bad lease ID ({error}), expecting ID in Hex")))?;
    let (prev_kv, ignore_lease) = (given.is_on("prev-kv"), given.is_on("ignore-lease"));
    Ok(PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease })
}

async fn del(given: Given) -> Result<(), ExitError> {
    let request = delete_request(&given).await?;
    let (client, printer) = client::open(&given).await?;
    let answer = client.delete(request).await?;
    let fields = |text: &mut Text| delete_fields(&printer, text, &answer);
    printer.show("DeleteRangeResponse", &answer, |text| delete_simple(&printer, text, &answer), Some(&fields))
}

/// For people.
pub fn delete_simple(printer: &Printer, text: &mut Text, answer: &DeleteRangeResponse) {
    text.line(answer.deleted.to_string());
    answer.prev_kvs.iter().for_each(|before| printer.key(text, before));
}

/// For programs.
pub fn delete_fields(printer: &Printer, text: &mut Text, answer: &DeleteRangeResponse) {
    printer.header(text, answer.header.as_ref());
    text.field("Deleted", answer.deleted);
    answer.prev_kvs.iter().for_each(|before| printer.key_fields(text, "Prev", before));
}

/// What the arguments ask for; also a line of a transaction.
pub async fn delete_request(given: &Given) -> Result<DeleteRangeRequest, ExitError> {
    if !(1..=2).contains(&given.args.len()) {
        return Err(ExitError::args("del command needs one argument as key and an optional argument as range_end"));
    }
    choose_one(given, ["prefix", "from-key"])?;
    let (key, range_end) = both_ends(given)?;
    if let Some(end) = given.args.get(1).filter(|_| !given.is_on("range")) {
        crate::args::note(&format!(
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 seconds to \
             cancel. You can provide `--range` flag to avoid the delay.",
            quote(&key),
            quote(end)
        ));
        tokio::time::sleep(REGRET).await;
    }
    Ok(DeleteRangeRequest { key, range_end, prev_kv: given.is_on("prev-kv") })
}

async fn compaction(given: Given) -> Result<(), ExitError> {
    let [revision] = &given.args[..] else { return Err(ExitError::args("compaction command needs 1 argument")) };
    let revision = number::int(&String::from_utf8_lossy(revision), 10).map_err(ExitError::error)?;
    let request = CompactionRequest { revision, physical: given.is_on("physical") };
    let (client, _) = client::open(&given).await?;
    client.once(async |session| session.kv().compact(session.ask(request)).await).await?;
    print(format!("compacted revision {revision}\n"))
}
