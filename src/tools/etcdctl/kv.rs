//! `etcdctl put`, `del` and `compaction`. `txn` reuses the request builders and formatters.

use std::io::{Read, stdin};
use std::time::Duration;

use bytes::Bytes;
use kelson_base::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
};

use super::client;
use super::get::{check_exclusive, key_range};
use super::print::{Output, Printer};
use crate::args::quote::quote;
use crate::args::{Command, ExitError, Matches, number, print, switch, text};

/// Delay before a range delete without `--range`, during which the user can cancel.
const RANGE_DELETE_DELAY: Duration = Duration::from_secs(2);

/// The `put` command.
pub(crate) const PUT: Command = Command {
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
    group: super::GROUP_KV,
    flags: &[
        text("lease", "0", "lease ID (in hexadecimal) to attach to the key"),
        switch("prev-kv", "return the previous key-value pair before modification"),
        switch("ignore-value", "updates the key using its current value"),
        switch("ignore-lease", "updates the key using its current lease"),
    ],
    run: Some(|matches| Box::pin(put(matches))),
    ..Command::EMPTY
};

/// The `del` command.
pub(crate) const DEL: Command = Command {
    name: "del",
    usage: "[options] <key> [range_end]",
    short: "Removes the specified key or range of keys [key, range_end)",
    group: super::GROUP_KV,
    flags: &[
        switch("prefix", "delete keys with matching prefix"),
        switch("prev-kv", "return deleted key-value pairs"),
        switch("from-key", "delete keys that are greater than or equal to the given key using byte compare"),
        switch("range", "delete range of keys"),
    ],
    run: Some(|matches| Box::pin(del(matches))),
    ..Command::EMPTY
};

/// The `compaction` command.
pub(crate) const COMPACTION: Command = Command {
    name: "compaction",
    usage: "[options] <revision>",
    short: "Compacts the event history in etcd",
    group: super::GROUP_KV,
    flags: &[switch("physical", "'true' to wait for compaction to physically remove all old revisions")],
    run: Some(|matches| Box::pin(compaction(matches))),
    ..Command::EMPTY
};

async fn put(matches: Matches) -> Result<(), ExitError> {
    let request = put_request(&matches, stdin())?;
    let (client, printer) = client::open(&matches).await?;
    let response = client.put(request).await?;
    let fields = |text: &mut Output| put_fields(&printer, text, &response);
    printer.print("PutResponse", &response, |text| put_simple(&printer, text, &response), Some(&fields))
}

/// Appends a put response in the `simple` format.
pub(crate) fn put_simple(printer: &Printer, text: &mut Output, response: &PutResponse) {
    text.line("OK");
    response.prev_kv.iter().for_each(|prev| printer.write_kv(text, prev));
}

/// Appends a put response in the `fields` format.
pub(crate) fn put_fields(printer: &Printer, text: &mut Output, response: &PutResponse) {
    printer.write_header(text, response.header.as_ref());
    response.prev_kv.iter().for_each(|prev| printer.write_kv_fields(text, "Prev", prev));
}

/// Builds the request from the arguments of `put`. Reads the value from `input` if the arguments
/// omit it.
pub(crate) fn put_request(matches: &Matches, mut input: impl Read) -> Result<PutRequest, ExitError> {
    let usage_error = || ExitError::args("put command needs 1 argument and input from stdin or 2 arguments");
    let key = matches.args.first().ok_or_else(usage_error)?.clone();
    let ignore_value = matches.is_on("ignore-value");
    if ignore_value && matches.args.len() > 1 {
        return Err(ExitError::args("put command needs only 1 argument when 'ignore-value' is set"));
    }
    let value = match matches.args.get(1) {
        _ if ignore_value => Bytes::new(),
        Some(value) => value.clone(),
        None => {
            let mut value = Vec::new();
            input.read_to_end(&mut value).map_err(|_| usage_error())?;
            if value.is_empty() {
                return Err(usage_error());
            }
            value.into()
        }
    };
    let lease = number::parse_int_radix(matches.text("lease"), 16);
    let lease = lease.map_err(|error| ExitError::args(format!("bad lease ID ({error}), expecting ID in Hex")))?;
    let (prev_kv, ignore_lease) = (matches.is_on("prev-kv"), matches.is_on("ignore-lease"));
    Ok(PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease })
}

async fn del(matches: Matches) -> Result<(), ExitError> {
    let request = delete_request(&matches).await?;
    let (client, printer) = client::open(&matches).await?;
    let response = client.delete(request).await?;
    let fields = |text: &mut Output| delete_fields(&printer, text, &response);
    printer.print("DeleteRangeResponse", &response, |text| delete_simple(&printer, text, &response), Some(&fields))
}

/// Appends a delete response in the `simple` format.
pub(crate) fn delete_simple(printer: &Printer, text: &mut Output, response: &DeleteRangeResponse) {
    text.line(response.deleted.to_string());
    response.prev_kvs.iter().for_each(|prev| printer.write_kv(text, prev));
}

/// Appends a delete response in the `fields` format.
pub(crate) fn delete_fields(printer: &Printer, text: &mut Output, response: &DeleteRangeResponse) {
    printer.write_header(text, response.header.as_ref());
    text.field("Deleted", response.deleted);
    response.prev_kvs.iter().for_each(|prev| printer.write_kv_fields(text, "Prev", prev));
}

/// Builds the request from the arguments of `del`. Warns and pauses if a range end is given without
/// `--range`.
pub(crate) async fn delete_request(matches: &Matches) -> Result<DeleteRangeRequest, ExitError> {
    if !(1..=2).contains(&matches.args.len()) {
        return Err(ExitError::args("del command needs one argument as key and an optional argument as range_end"));
    }
    check_exclusive(matches, ["prefix", "from-key"])?;
    let (key, range_end) = key_range(matches)?;
    if let Some(end) = matches.args.get(1).filter(|_| !matches.is_on("range")) {
        crate::args::print_stderr(&format!(
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 seconds to \
             cancel. You can provide `--range` flag to avoid the delay.",
            quote(&key),
            quote(end)
        ));
        tokio::time::sleep(RANGE_DELETE_DELAY).await;
    }
    Ok(DeleteRangeRequest { key, range_end, prev_kv: matches.is_on("prev-kv") })
}

async fn compaction(matches: Matches) -> Result<(), ExitError> {
    let [revision] = &matches.args[..] else { return Err(ExitError::args("compaction command needs 1 argument")) };
    let revision = number::parse_int_radix(&String::from_utf8_lossy(revision), 10).map_err(ExitError::error)?;
    let request = CompactionRequest { revision, physical: matches.is_on("physical") };
    let (client, _) = client::open(&matches).await?;
    client.call_once(async |session| session.kv().compact(session.request(request)).await).await?;
    print(format!("compacted revision {revision}\n"))
}
