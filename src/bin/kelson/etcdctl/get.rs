//! `get`, and which keys two arguments and `--prefix` or `--from-key` mean, here and elsewhere.

use bytes::Bytes;
use kelson::client::prefix_end;
use kelson::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kelson::proto::etcdserverpb::{RangeRequest, RangeResponse};

use super::client::{self, Client, Error};
use super::print::{Format, Printer, Text};
use crate::args::quote::quote;
use crate::args::{Command, ExitError, Given, exit, int, switch, text};

/// As the first key: the first of all. As the end of a range: none.
pub const ANYTHING: Bytes = Bytes::from_static(b"\0");

/// `get`.
pub const GET: Command = Command {
    name: "get",
    usage: "[options] <key> [range_end]",
    short: "Gets the key or a range of keys",
    group: super::KEYS,
    flags: &[
        text("consistency", "l", "Linearizable(l) or Serializable(s)"),
        text("order", "", "Order of results; ASCEND or DESCEND (ASCEND by default)"),
        text("sort-by", "", "Sort target; CREATE, KEY, MODIFY, VALUE, or VERSION"),
        int("limit", "0", "Maximum number of results"),
        switch("prefix", "Get keys with matching prefix"),
        switch("from-key", "Get keys that are greater than or equal to the given key using byte compare"),
        int("rev", "0", "Specify the kv revision"),
        switch("keys-only", "Get only the keys"),
        switch("count-only", "Get only the count"),
        switch("print-value-only", "Only write values when using the \"simple\" output format"),
        int("min-create-rev", "0", "Minimum create revision"),
        int("max-create-rev", "0", "Maximum create revision"),
        int("min-mod-rev", "0", "Minimum modification revision"),
        int("max-mod-rev", "0", "Maximum modification revision"),
        switch("stream", "Use the RangeStream RPC"),
    ],
    run: Some(|given| Box::pin(get(given))),
    ..Command::EMPTY
};

async fn get(given: Given) -> Result<(), ExitError> {
    let request = range_request(&given)?;
    let (client, mut printer) = client::open(&given).await?;
    let answer = match given.is_on("stream") {
        true => range_stream(&client, request).await?,
        false => client.range(request).await?,
    };
    if given.is_on("count-only") && printer.format != Format::Fields {
        return Err(ExitError::args("--count-only is only for `--write-out=fields`"));
    }
    if given.is_on("print-value-only") {
        if printer.format != Format::Simple {
            return Err(ExitError::args("print-value-only is only for `--write-out=simple`"));
        }
        printer.value_only = true;
    }
    show(&printer, &answer)
}

/// Prints keys.
pub fn show(printer: &Printer, answer: &RangeResponse) -> Result<(), ExitError> {
    let fields = |text: &mut Text| range_fields(printer, text, answer);
    printer.show("RangeResponse", answer, |text| range_simple(printer, text, answer), Some(&fields))
}

/// For people.
pub fn range_simple(printer: &Printer, text: &mut Text, answer: &RangeResponse) {
    answer.kvs.iter().for_each(|key| printer.key(text, key));
}

/// For programs.
pub fn range_fields(printer: &Printer, text: &mut Text, answer: &RangeResponse) {
    printer.header(text, answer.header.as_ref());
    answer.kvs.iter().for_each(|key| printer.key_fields(text, "", key));
    text.field("More", answer.more);
    text.field("Count", answer.count);
}

/// The pieces that come, put together.
async fn range_stream(client: &Client, request: RangeRequest) -> Result<RangeResponse, Error> {
    client
        .once(async |session| {
            let mut pieces = session.kv().range_stream(session.ask(request.clone())).await?.into_inner();
            let mut whole = RangeResponse::default();
            while let Some(piece) = pieces.message().await? {
                let Some(piece) = piece.range_response else { continue };
                whole.kvs.extend(piece.kvs);
                // Only the last one says how many there are.
                (whole.header, whole.more, whole.count) = (piece.header, piece.more, piece.count);
            }
            Ok(tonic::Response::new(whole))
        })
        .await
}

/// What the arguments ask for; also a line of a transaction.
pub fn range_request(given: &Given) -> Result<RangeRequest, ExitError> {
    if given.args.is_empty() {
        let needs = "get command needs one argument as key and an optional argument as range_end";
        return Err(ExitError::args(needs));
    }
    choose_one(given, ["prefix", "from-key"])?;
    choose_one(given, ["keys-only", "count-only"])?;
    let serializable = is_serializable(given)?;
    let (key, range_end) = both_ends(given)?;
    let bad = |what: &str, name: &str| ExitError::new(exit::FEATURE, format!("bad sort {what} {}", given.text(name)));
    let order = match given.text("order").to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(bad("order", "order")),
    };
    let target = match given.text("sort-by").to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(bad("target", "sort-by")),
    };
    // Keys come in order anyway, and then their number can be limited before they are sorted.
    let order = if (target, order) == (SortTarget::Key, SortOrder::Ascend) { SortOrder::None } else { order };
    let [min_create_revision, max_create_revision] = bounds(given, "create", "Create")?;
    let [min_mod_revision, max_mod_revision] = bounds(given, "mod", "Mod")?;
    Ok(RangeRequest {
        key,
        range_end,
        limit: given.int("limit"),
        revision: given.int("rev").max(0),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable,
        keys_only: given.is_on("keys-only"),
        count_only: given.is_on("count-only"),
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    })
}

/// The revisions between which keys are wanted; 0 for any.
fn bounds(given: &Given, name: &str, shown: &str) -> Result<[i64; 2], ExitError> {
    let [min, max] = ["min", "max"].map(|end| given.int(&format!("{end}-{name}-rev")));
    if max > 0 && min > max {
        let reason = format!("getMin{shown}Rev(={min}) > getMax{shown}Rev(={max})");
        return Err(ExitError::new(exit::FEATURE, reason));
    }
    Ok([min.max(0), max.max(0)])
}

/// Whether one member may answer alone.
pub fn is_serializable(given: &Given) -> Result<bool, ExitError> {
    match given.text("consistency") {
        "s" => Ok(true),
        "l" => Ok(false),
        _ => {
            Err(ExitError::new(exit::FEATURE, format!("unknown consistency flag {}", quote(given.text("consistency")))))
        }
    }
}

/// Refuses two switches at once.
pub fn choose_one(given: &Given, [one, other]: [&str; 2]) -> Result<(), ExitError> {
    match given.is_on(one) && given.is_on(other) {
        true => Err(ExitError::args(format!("`--{one}` and `--{other}` cannot be set at the same time, choose one"))),
        false => Ok(()),
    }
}

/// First key and end of the range that arguments and flags mean; an empty end for one key.
pub fn both_ends(given: &Given) -> Result<(Bytes, Bytes), ExitError> {
    let (prefix, from_key) = (given.is_on("prefix"), given.is_on("from-key"));
    let key = given.args[0].clone();
    match given.args.get(1) {
        Some(_) if prefix || from_key => {
            let reason = "too many arguments, only accept one argument when `--prefix` or `--from-key` is set";
            Err(ExitError::args(reason))
        }
        Some(end) => Ok((key, end.clone())),
        None if key.is_empty() && (prefix || from_key) => Ok((ANYTHING, ANYTHING)),
        None if prefix => Ok((key.clone(), prefix_end(&key))),
        None if from_key => Ok((key, ANYTHING)),
        None => Ok((key, Bytes::new())),
    }
}
