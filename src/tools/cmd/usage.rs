//! `kelson usage`: shows which keys and prefixes take a running cluster's space and writes.

use kelson_base::config::go_parse::byte_size;
use kelson_server::maintenance::usage::{ROWS_MAX, Report};
use serde_json::json;

use crate::args::{Command, ExitError, Matches, option, print, uint};
use crate::cluster_status::usage::{fetch, render};
use crate::common::json_line;
use crate::connect::settings::Settings;
use crate::terminal;

/// The `usage` command.
pub(crate) const COMMAND: Command = Command {
    name: "usage",
    usage: "[address ...] [--prefix PREFIX] [--depth N]",
    short: "Shows which keys and prefixes take the space and the writes",
    long: "Shows the live bytes, history bytes, keys and writes per second of a running kelson cluster. For
Kubernetes objects it also shows the field manager that wrote last.

By default it finds the causes at any depth: the most specific keys and prefixes that have 1 % of the
size, the history or the writes. A prefix ends with * and excludes the rows under it. Rates cover the
last five seconds. Only the keys that the user may read are counted.

With --write-out json (-w json), prints one JSON object, in which keys are in base64.",
    example: "  kelson usage
  kelson usage --prefix /registry/ --depth 1
  kelson usage --prefix /registry/configmaps/argo/ --user root",
    flags: &[
        option("prefix", "PREFIX", "count only the keys with this prefix"),
        uint("depth", "0", "group by this many path segments after the prefix, instead of finding the causes"),
        uint("limit", "20", "the most rows, up to 1000"),
    ],
    run: Some(|matches| Box::pin(usage(matches))),
    ..Command::EMPTY
};

async fn usage(matches: Matches) -> Result<(), ExitError> {
    let (prefix, depth, limit) = (matches.text("prefix"), matches.uint("depth"), matches.uint("limit"));
    if !(1..=ROWS_MAX as u64).contains(&limit) {
        return Err(ExitError::args(format!("--limit must be between 1 and {ROWS_MAX}")));
    }
    let settings = Settings::with_addresses(&matches).await?;
    let client = settings.client(&settings.endpoints).await?;
    // This finds a member that responds, and reports a failure as the other commands do.
    client.status().await?;
    let report = fetch(&client, prefix, depth, limit).await.map_err(ExitError::error)?;
    if matches.text("write-out") == "json" {
        return print(json_line(&json!(report)));
    }
    print(render(&report, false, terminal::output_width()) + &summary(&report, prefix.is_empty()))
}

fn summary(report: &Report, has_no_prefix: bool) -> String {
    match report.quota_bytes {
        _ if report.readable.is_some() => "Only the keys that you may read are counted.\n".to_owned(),
        Some(quota) if has_no_prefix => {
            format!("{} of the {} quota is used.\n", byte_size(report.total.bytes()), byte_size(quota))
        }
        _ => String::new(),
    }
}
