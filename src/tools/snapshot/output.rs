//! Formats the results of `snapshot status` and `hashkv` byte for byte like `etcdutl -w`.

use serde_json::Value;

use crate::args::{Flag, option};

/// The `--write-out` flag.
pub(crate) const FLAG: Flag =
    option("write-out", "FORMAT", "Output format: simple (comma-separated), table, json or fields. Default: simple")
        .short('w');

/// One named value in the output.
pub(crate) struct Item {
    /// The item's names in the `table`, `fields` and `json` formats, in that order.
    pub names: [&'static str; 3],
    /// The human-readable value, for `simple` and `table`.
    pub display: String,
    /// The machine-readable value, for `fields` and `json`.
    pub value: Value,
}

/// Renders `items` in `format`. Fails if the format is unknown.
pub(crate) fn render(format: &str, items: &[Item]) -> Result<String, String> {
    match format {
        "simple" => Ok(items.iter().map(|item| item.display.as_str()).collect::<Vec<_>>().join(", ") + "\n"),
        "table" => Ok(table(items)),
        "json" => {
            let items = items.iter().map(|item| format!("\"{}\":{}", item.names[2], item.value));
            Ok(format!("{{{}}}\n", items.collect::<Vec<_>>().join(",")))
        }
        "fields" => {
            let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            Ok(items.iter().map(|item| format!("\"{}\" : {}\n", item.names[1], text(&item.value))).collect())
        }
        other => Err(format!("invalid value {other} for --write-out: expected simple, table, json or fields")),
    }
}

fn table(items: &[Item]) -> String {
    let titles: Vec<_> = items.iter().map(|item| item.names[0]).collect();
    crate::table::table(&titles, &[items.iter().map(|item| item.display.clone()).collect()])
}
