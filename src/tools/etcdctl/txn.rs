//! `etcdctl txn`: reads comparisons and requests from stdin, one per line, and runs them as a
//! transaction.

use std::ffi::OsString;
use std::io::{BufRead, empty, stdin};
use std::os::unix::ffi::OsStringExt;

use kelson_base::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_base::proto::etcdserverpb::request_op::Request;
use kelson_base::proto::etcdserverpb::response_op::Response;
use kelson_base::proto::etcdserverpb::{Compare, RequestOp, TxnRequest, TxnResponse};

use super::print::{Output, Printer};
use super::split::split_words;
use super::{client, get, kv};
use crate::args::quote::{quote, unquote};
use crate::args::{Command, ExitError, Matches, exit, help, number, print, print_stderr, resolve, switch};
use crate::connect::settings::Format;
use crate::json;

/// The `txn` command.
pub(crate) const TXN: Command = Command {
    name: "txn",
    usage: "[options]",
    short: "Txn processes all the requests in one transaction",
    long: "Txn reads multiple etcd requests from standard input and applies them as a single atomic transaction.

A transaction consists of three components:
1) a list of conditions,
2) a list of requests to apply if all the conditions are true,
3) a list of requests to apply if any condition is false.

Example interactive stdin usage:

---
etcdctl txn -i
# compares:
mod(\"key1\") > \"0\"

# success requests (get, put, delete):
put key1 \"overwrote-key1\"

# failure requests (get, put, delete):
put key1 \"created-key1\"
put key2 \"some extra key\"
---

Refer to https://github.com/etcd-io/etcd/blob/main/etcdctl/README.md#txn-options.",
    group: super::GROUP_KV,
    flags: &[switch("interactive", "Input transaction in interactive mode").short('i')],
    run: Some(|matches| Box::pin(txn(matches))),
    ..Command::EMPTY
};

/// The commands allowed in a request line.
const REQUESTS: Command = Command { commands: &[&kv::PUT, &get::GET, &kv::DEL], ..Command::EMPTY };

async fn txn(matches: Matches) -> Result<(), ExitError> {
    if !matches.args.is_empty() {
        return Err(ExitError::args("txn command does not accept argument"));
    }
    let (client, printer) = client::open_without_deadline(&matches).await?;
    let prompt = |label: &str| if matches.is_on("interactive") { print(format!("{label}:\n")) } else { Ok(()) };
    prompt("compares")?;
    let mut compare = Vec::new();
    while let Some(line) = next_line()? {
        compare.push(parse_comparison(&line)?);
    }
    prompt("success requests (get, put, del)")?;
    let success = read_requests().await?;
    prompt("failure requests (get, put, del)")?;
    let failure = read_requests().await?;
    let response = client.txn(TxnRequest { compare, success, failure }).await?;
    if printer.format == Format::Json {
        return print(to_json(&response) + "\n");
    }
    let fields = |text: &mut Output| txn_fields(&printer, text, &response);
    printer.print("TxnResponse", &response, |text| txn_simple(&printer, text, &response), Some(&fields))
}

/// Reads the next line. Returns `None` for the blank line that ends a section.
fn next_line() -> Result<Option<Vec<u8>>, ExitError> {
    let mut line = Vec::new();
    stdin().lock().read_until(b'\n', &mut line).map_err(|error| ExitError::new(exit::INPUT, error))?;
    match line.ends_with(b"\n") {
        true => Ok(Some(line.trim_ascii().to_vec()).filter(|line| !line.is_empty())),
        false => Err(ExitError::new(exit::INPUT, "EOF")),
    }
}

async fn read_requests() -> Result<Vec<RequestOp>, ExitError> {
    let mut requests = Vec::new();
    while let Some(line) = next_line()? {
        requests.push(RequestOp { request: Some(parse_request(&line).await?) });
    }
    Ok(requests)
}

async fn parse_request(line: &[u8]) -> Result<Request, ExitError> {
    let line_text = String::from_utf8_lossy(line);
    let invalid = |label: &str| ExitError::new(exit::INPUT, format!("invalid txn {label}: {line_text}"));
    let words = split_words(line)?;
    if words.len() < 2 {
        return Err(invalid("compare request"));
    }
    let words = words.into_iter().map(OsString::from_vec).collect();
    let (path, args) = resolve::find(&REQUESTS, words).map_err(|_| invalid("request"))?;
    let matches = Matches::parse(&path, args).map_err(|_| {
        print_stderr(&help::usage(&path));
        invalid("request")
    })?;
    match path.last().map(|command| command.name) {
        _ if matches.is_on("help") => Err(invalid("request")),
        Some("put") => Ok(Request::RequestPut(kv::put_request(&matches, empty())?)),
        Some("get") => Ok(Request::RequestRange(get::range_request(&matches)?)),
        Some("del") => Ok(Request::RequestDeleteRange(kv::delete_request(&matches).await?)),
        _ => Err(invalid("request")),
    }
}

/// Parses a comparison such as `mod("key") > "0"`.
fn parse_comparison(line: &[u8]) -> Result<Compare, ExitError> {
    let line_text = String::from_utf8_lossy(line);
    let malformed = |detail: String| ExitError::new(exit::INPUT, format!("malformed comparison: {line_text}{detail}"));
    let open = line.iter().position(|byte| *byte == b'(').ok_or_else(|| malformed(String::new()))?;
    let target = String::from_utf8_lossy(&line[..open]);
    let (key, operator, value) = split_comparison(&line[open + 1..]);
    let Some(value) = value else {
        return Err(malformed(format!("; got {target}({}) {operator} \"\"", quote(key))));
    };
    let result = match operator.as_str() {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => return Err(malformed(format!(" (unknown operator {operator}: expected =, !=, > or <)"))),
    };
    let number = |radix| {
        let invalid = |_| ExitError::new(exit::INPUT, format!("invalid txn compare request: {line_text}"));
        number::parse_int_radix(&String::from_utf8_lossy(&value), radix).map_err(invalid)
    };
    let (target, union) = match &*target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        // Lease IDs are hexadecimal, as in all other commands.
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        other => return Err(malformed(format!(" (unknown target {other})"))),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Compare::default()
    })
}

/// Splits `"key") = "value"` into key, operator and value. For malformed input the value is `None`,
/// and the parts parsed so far are returned for the error message.
fn split_comparison(text: &[u8]) -> (Vec<u8>, String, Option<Vec<u8>>) {
    let Some((key, rest)) = unquote(text.trim_ascii_start()) else { return Default::default() };
    let Some(rest) = rest.strip_prefix(b") ") else { return (key, String::new(), None) };
    let rest = rest.trim_ascii_start();
    let (operator, rest) = rest.split_at(rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len()));
    let value = unquote(rest.trim_ascii_start()).map(|(value, _)| value);
    (key, String::from_utf8_lossy(operator).into_owned(), value)
}

fn txn_simple(printer: &Printer, text: &mut Output, txn_response: &TxnResponse) {
    text.line(if txn_response.succeeded { "SUCCESS" } else { "FAILURE" });
    for response in txn_response.responses.iter().filter_map(|op| op.response.as_ref()) {
        text.line("");
        match response {
            Response::ResponseRange(response) => get::range_simple(printer, text, response),
            Response::ResponsePut(response) => kv::put_simple(printer, text, response),
            Response::ResponseDeleteRange(response) => kv::delete_simple(printer, text, response),
            Response::ResponseTxn(response) => txn_simple(printer, text, response),
        }
    }
}

fn txn_fields(printer: &Printer, text: &mut Output, txn_response: &TxnResponse) {
    printer.write_header(text, txn_response.header.as_ref());
    text.field("Succeeded", txn_response.succeeded);
    for response in txn_response.responses.iter().filter_map(|op| op.response.as_ref()) {
        match response {
            Response::ResponseRange(response) => get::range_fields(printer, text, response),
            Response::ResponsePut(response) => kv::put_fields(printer, text, response),
            Response::ResponseDeleteRange(response) => kv::delete_fields(printer, text, response),
            Response::ResponseTxn(response) => txn_fields(printer, text, response),
        }
    }
}

/// Encodes the response as JSON. Each operation's result is wrapped in a `Response` object, like
/// Go's `oneof` types.
fn to_json(txn_response: &TxnResponse) -> String {
    let response = |response: &Response| {
        let (name, value) = match response {
            Response::ResponseRange(response) => {
                ("response_range", json::message("etcdserverpb.RangeResponse", response))
            }
            Response::ResponsePut(response) => ("response_put", json::message("etcdserverpb.PutResponse", response)),
            Response::ResponseDeleteRange(response) => {
                ("response_delete_range", json::message("etcdserverpb.DeleteRangeResponse", response))
            }
            Response::ResponseTxn(response) => ("response_txn", to_json(response)),
        };
        json::object(&[("Response", json::object(&[(name, value)]))])
    };
    let mut fields = Vec::new();
    fields.extend(txn_response.header.map(|header| ("header", json::message("etcdserverpb.ResponseHeader", &header))));
    fields.extend(txn_response.succeeded.then(|| ("succeeded", "true".to_owned())));
    let responses: Vec<_> = txn_response.responses.iter().filter_map(|op| op.response.as_ref()).map(response).collect();
    if !responses.is_empty() {
        fields.push(("responses", json::list(responses)));
    }
    json::object(&fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_are_parsed_or_rejected() {
        let read = |line: &str| parse_comparison(line.as_bytes()).map_err(|failure| failure.text.unwrap());
        let lease = read(r#"lease("a\x00") != "7f""#).unwrap();
        assert_eq!(lease.target_union, Some(TargetUnion::Lease(0x7f)));
        assert_eq!((lease.result(), &lease.key[..]), (CompareResult::NotEqual, &b"a\0"[..]));
        for (line, expected) in [
            (r#"ver("a")="0""#, r#"malformed comparison: ver("a")="0"; got ver("a")  """#),
            (r#"mod(a) > "0""#, r#"malformed comparison: mod(a) > "0"; got mod("")  """#),
            (r#"foo("a") = "x""#, r#"malformed comparison: foo("a") = "x" (unknown target foo)"#),
            (r#"ver("a") = "x""#, r#"invalid txn compare request: ver("a") = "x""#),
            ("a = 1", "malformed comparison: a = 1"),
        ] {
            assert_eq!(read(line).unwrap_err(), expected);
        }
    }
}
