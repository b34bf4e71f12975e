//! Self-contained HTML report for one run, with inline SVG charts and no scripts or external
//! resources.

use std::collections::{BTreeMap, BTreeSet};

use super::Verdict;
use super::charts::{cycle, lanes, latency, rate, timeline};
use super::coverage::Gaps;
use super::failure::LEGEND;
use super::html::{STYLE, escape, head, row, seconds};
use super::legend;
use super::tally::Tally;
use crate::check::finding::{Anomaly, Finding};
use crate::decoded::Value;
use crate::history::files::History;
use crate::history::op::{Op, Outcome, Request};
use crate::history::stream::Stream;

/// Maximum number of rows in the anomaly and fault tables.
const ROWS_MAX: usize = 60;
/// Maximum number of operations listed for the first anomaly.
const LISTED_MAX: usize = 40;

/// Renders the report.
pub fn render(history: &History, verdict: Verdict, findings: &[Finding], gaps: &Gaps) -> String {
    let plan = &history.plan;
    let (word, class) = match verdict {
        Verdict::Valid => ("valid", "valid"),
        Verdict::Invalid => ("INVALID", "invalid"),
        Verdict::Inconclusive => ("inconclusive", "inconclusive"),
    };
    let title = format!("{} with seed {}: {word}", plan.workload, plan.seed);
    let mut page = String::new();
    let mut add = |part: String| page.push_str(&part);
    add(format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\
         <title>{0}</title><style>{STYLE}</style></head><body><h1 class=\"{class}\">{0}</h1>",
        escape(&title)
    ));
    let tally = Tally::of(history, findings);
    let count = |of: fn(&Op) -> bool| history.ops.iter().filter(|op| of(op)).count();
    add(format!(
        "<p>{} operations ({} ok, {} failed, {} indeterminate) from {} clients on a {}-member cluster in {} s; {} \
         revisions, {} watch streams, {} faults. Target: {}</p><h2>Command to reproduce</h2><pre>{}</pre>",
        history.ops.len(),
        count(|op| op.reply().is_some()),
        count(Op::is_rejected),
        count(Op::is_unknown),
        plan.clients,
        plan.nodes,
        plan.seconds,
        tally.changes,
        tally.streams,
        history.faults.len(),
        escape(&plan.target),
        escape(&plan.command)
    ));
    // A wrong response explains more than the crash or the outage that follows it.
    if let Some(anomaly) =
        findings.iter().flat_map(|finding| &finding.anomalies).min_by_key(|one| one.details.is_empty())
    {
        add(first_anomaly(history, anomaly));
    }
    if !plan.disk_model.is_empty() {
        add(format!("<h2>Disk model</h2><pre>{}</pre>", escape(&plan.disk_model)));
    }
    add(checked(findings));
    if !gaps.lacks.is_empty() {
        let items: Vec<String> = gaps.lacks.iter().map(|lack| format!("<li>{}</li>", escape(lack))).collect();
        add(format!("<h2>Not checked, because the server lacks it</h2><ul>{}</ul>", items.concat()));
    }
    for anomaly in findings.iter().flat_map(|finding| &finding.anomalies).filter(|one| !one.cycle.is_empty()).take(3) {
        add(format!("<h2>Cycle {}</h2>{}", escape(&anomaly.name), cycle(anomaly)));
    }
    add(anomalies(findings));
    let legend = if history.faults.is_empty() { "" } else { legend::FAULTS };
    add(format!("<h2>Throughput</h2>{legend}{}", rate(history)));
    add(format!("<h2>Latency: median and 99th percentile</h2>{}", latency(history)));
    add(format!("<h2>Leaders and terms</h2>{}", lanes(history)));
    add(faults(history));
    add(not_exercised(gaps));
    add("</body></html>\n".into());
    page
}

fn checked(findings: &[Finding]) -> String {
    let mut rows = String::new();
    for finding in findings {
        let notes = finding
            .undecided
            .iter()
            .take(4)
            .chain(&finding.omitted)
            .map(|why| escape(why))
            .collect::<Vec<_>>()
            .join("<br>");
        row(
            &mut rows,
            &[
                finding.checker,
                finding.model().unwrap_or_default(),
                finding.label(),
                &finding.checked.to_string(),
                &finding.anomaly_count.to_string(),
                &notes,
                legend::meaning(finding.checker),
            ],
        );
    }
    format!(
        "<h2>Checkers</h2><div class=\"scroll checkers\"><table>{}{rows}</table></div>",
        head(&["checker", "model", "verdict", "checked", "anomalies", "reason if unknown", "property"])
    )
}

fn first_anomaly(history: &History, anomaly: &Anomaly) -> String {
    let named: BTreeSet<u64> = anomaly.operations.iter().copied().collect();
    let involved: BTreeSet<u64> = named.iter().chain(&anomaly.piece).copied().collect();
    let mut rows = String::new();
    // An operation of the `api` workload has only its method, and the details have the rest.
    for op in history
        .ops
        .iter()
        .filter(|op| involved.contains(&op.id) && !matches!(op.request, Request::Api(_)))
        .take(LISTED_MAX)
    {
        let answer = match &op.outcome {
            Outcome::Ok { out } => Value::of(out).to_string(),
            Outcome::Fail { err } | Outcome::Info { err } => Value::of(err).to_string(),
        };
        let asked = Value::of(&op.request).to_string();
        let time = format!("{:.6} to {:.6} s", seconds(op.start), seconds(op.end));
        let id = if named.contains(&op.id) { format!("<mark>{}</mark>", op.id) } else { op.id.to_string() };
        row(&mut rows, &[&id, &op.process.to_string(), &time, &escape(&asked), &escape(&answer)]);
    }
    let table = match rows.is_empty() {
        true => String::new(),
        false => format!("<table>{}{rows}</table>", head(&["operation", "client", "time", "request", "response"])),
    };
    let piece = match anomaly.piece.len() {
        0 => String::new(),
        count => format!(
            "<p>Minimal counterexample: {count} of {} operations. Removing any one of them hides the anomaly.</p>",
            history.ops.len()
        ),
    };
    format!(
        "<h2>First anomaly: {}</h2><pre><b>{}</b>{}</pre><p>{LEGEND}</p>{piece}<div class=\"scroll\">{}</div>{table}{}",
        escape(&anomaly.name),
        escape(&anomaly.text),
        escape(&anomaly.details),
        timeline(history, &involved),
        watched(history, anomaly)
    )
}

/// Renders the minimized watch streams that still show the anomaly.
fn watched(history: &History, anomaly: &Anomaly) -> String {
    let mut rows = String::new();
    for stream in &anomaly.watched {
        let id = stream.id.to_string();
        let asked = Value::of(&stream.watch).to_string();
        let list =
            stream.listing.as_ref().map(|list| format!(", after a list at revision {}", list.rev)).unwrap_or_default();
        let opened = format!("{:.6} s", seconds(stream.opened));
        let node = stream.node.to_string();
        row(&mut rows, &[&id, &node, &opened, &format!("watch request {}{list}", escape(&asked))]);
        for message in &stream.messages {
            let said = format!("{:#}", Value::of(message));
            row(&mut rows, &[&id, &node, &format!("{:.6} s", seconds(message.t)), &escape(&said)]);
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    let messages = |streams: &[Stream]| streams.iter().map(|stream| stream.messages.len()).sum::<usize>();
    format!(
        "<p>Minimal counterexample: {} messages on {} streams were reduced to {}. Removing any remaining message \
         or event hides the anomaly.</p><table>{}{rows}</table>",
        messages(&history.streams),
        history.streams.len(),
        messages(&anomaly.watched),
        head(&["stream", "member", "time", "message"])
    )
}

fn anomalies(findings: &[Finding]) -> String {
    let mut rows = String::new();
    let all =
        findings.iter().flat_map(|finding| finding.anomalies.iter().map(move |anomaly| (finding.checker, anomaly)));
    for (checker, anomaly) in all.take(ROWS_MAX) {
        let named = anomaly.operations.iter().map(|id| format!("op {id}"));
        let named: Vec<String> =
            named.chain(anomaly.streams.iter().map(|id| format!("stream {id}"))).take(12).collect();
        let text = match anomaly.details.as_str() {
            "" => escape(&anomaly.text),
            details => {
                format!("<details><summary>{}</summary><pre>{}</pre></details>", escape(&anomaly.text), escape(details))
            }
        };
        row(&mut rows, &[checker, &escape(&anomaly.name), &text, &named.join(", ")]);
    }
    match rows.is_empty() {
        true => String::new(),
        false => format!(
            "<h2>All anomalies</h2><table>{}{rows}</table>",
            head(&["checker", "kind", "description", "involves"])
        ),
    }
}

fn faults(history: &History) -> String {
    if history.faults.is_empty() {
        return String::new();
    }
    let mut rows = String::new();
    for fault in history.faults.iter().take(ROWS_MAX) {
        let time = format!("{:.2} to {:.2} s", seconds(fault.start), seconds(fault.end));
        row(&mut rows, &[&escape(&fault.name), &format!("{:?}", fault.nodes), &time, &escape(&fault.evidence)]);
    }
    let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
    history.faults.iter().for_each(|fault| *kinds.entry(&fault.name).or_default() += 1);
    let kinds: Vec<String> = kinds.iter().map(|(name, count)| format!("{count} {}", escape(name))).collect();
    format!(
        "<h2>Faults: {}</h2><table>{}{rows}</table>",
        kinds.join(", "),
        head(&["fault", "members", "time", "evidence"])
    )
}

fn not_exercised(gaps: &Gaps) -> String {
    let lists = [("RPCs", &gaps.methods), ("Request fields", &gaps.fields), ("Errors", &gaps.errors)];
    let after_faults = gaps.after_faults.iter().map(|(fault, methods)| (format!("RPCs after {fault}"), methods));
    let mut part = "<h2>Not exercised</h2>".to_owned();
    for (title, names) in lists.map(|(title, names)| (title.to_owned(), names)).into_iter().chain(after_faults) {
        let items = names.iter().map(|name| escape(name)).collect::<Vec<_>>().join("<br>");
        part += &format!("<details><summary>{}: {}</summary><p>{items}</p></details>", escape(&title), names.len());
    }
    part
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::judge::{explain, judge};
    use crate::history::files::Fault;
    use crate::simulate::{Bug, Options, simulate};
    use crate::workload::Kind;

    #[test]
    fn invalid_run_report_shows_cycle_and_is_self_contained() {
        let (mut history, _) = simulate(Options { bug: Some(Bug::StaleRead), ..Options::new(Kind::Append, 1, 600) });
        history.faults.push(Fault { name: "pause <1>".into(), start: 1, end: u64::MAX, ..Fault::default() });
        let page = render(&history, Verdict::Invalid, &explained(&history), &Gaps::of(&history));
        for part in [
            "INVALID",
            "First anomaly",
            "<svg",
            "Cycle G",
            "pause &lt;1&gt;",
            "Minimal counterexample",
            "<mark>",
            "the operations involved",
            "PutRequest.lease",
        ] {
            assert!(page.contains(part), "no {part}");
        }
        for part in ["<script", "src=", "href=", "@import"] {
            assert!(!page.contains(part), "{part}");
        }
    }

    #[test]
    fn watch_anomaly_report_shows_minimal_messages() {
        let (mut history, _) = simulate(Options::new(Kind::Watch, 1, 600));
        let mut events =
            history.streams.iter_mut().flat_map(|stream| &mut stream.messages).flat_map(|one| &mut one.events);
        events.next().unwrap().kv.value.push('<');
        let page = render(&history, Verdict::Invalid, &explained(&history), &Gaps::default());
        assert!(page.contains("reduced to 2.") && page.contains("&lt;"), "{page}");
    }

    fn explained(history: &History) -> Vec<Finding> {
        let mut findings = judge(history);
        explain(&mut findings, history);
        findings
    }

    #[test]
    fn checker_table_names_models_and_marks_unused_checkers() {
        let table = checked(&[Finding { checked: 1, ..Finding::new("append") }, Finding::new("served")]);
        assert!(table.contains("<td>strict serializability</td><td>valid</td>"), "{table}");
        assert!(table.contains("<td>performance isolation</td><td>not applicable</td>"), "{table}");
    }

    #[test]
    fn empty_history_renders() {
        assert!(render(&History::default(), Verdict::Inconclusive, &[], &Gaps::default()).ends_with("</html>\n"));
    }
}
