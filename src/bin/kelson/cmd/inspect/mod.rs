//! `kelson inspect`: summarizes the data directory of a stopped member. The `running` submodule
//! handles running members.

mod running;

use std::ffi::OsString;
use std::fmt::Write;
use std::path::Path;
use std::process::ExitCode;

use kelson::config::go_parse::byte_size;
use kelson::internal::base::escape;
use kelson::internal::offline::inspect::{Inspection, inspect, usage_by_prefix};

use crate::flags::{self, Flag, Given};

const HELP: &str = "Summarizes the data directory of a stopped kelson or etcd member. Nothing is written to the
directory; the checkpoint is read from a temporary copy in $TMPDIR.

Given a URL, shows the memory usage of running members instead. This form takes the endpoint, TLS
and authentication flags of kelson ctl.

Usage:
  kelson inspect DIRECTORY [--prefix PREFIX] [--depth N]
  kelson inspect URL

Examples:
  kelson inspect /var/lib/etcd
  kelson inspect /var/lib/etcd --prefix /registry/pods/ --depth 1
  kelson inspect http://127.0.0.1:2379
";

const FLAGS: &[Flag] = &[
    Flag::text("prefix", "TEXT", "Limit the key breakdown to keys with this prefix."),
    Flag::text("depth", "N", "Group keys by this many path segments. Default: 2"),
    Flag::text("wal-dir", "DIR", "WAL directory, if it is outside the data directory."),
    flags::KEY_FILE,
    flags::KMS,
];

/// Maximum number of lines printed per list. Further entries are only counted.
const LINES_MAX: usize = 30;

/// Runs the command.
pub fn run(args: Vec<OsString>) -> ExitCode {
    if running::has_endpoints(&args) {
        return running::run(args);
    }
    let result = Given::parse(args, FLAGS).and_then(|matches| match matches {
        None => Ok(format!("{HELP}\nFlags:\n{}", flags::describe(FLAGS))),
        Some(matches) => inspect_dir(&matches),
    });
    match result {
        Ok(text) => crate::print(&text),
        Err(reason) => crate::print_error(&format!("error: {reason}\nsee: kelson inspect --help")),
    }
}

fn inspect_dir(matches: &Given) -> Result<String, String> {
    let dir = matches.file()?;
    let depth = matches.value("depth").unwrap_or("2");
    let depth = depth.parse().map_err(|_| format!("invalid value \"{depth}\" for --depth: expected a number"))?;
    let inspection = inspect(Path::new(dir), matches.value("wal-dir").map(Path::new), &matches.encryption())?;
    let prefix = matches.value("prefix").unwrap_or_default();
    let mut out = String::new();
    write_report(&mut out, &inspection, prefix.as_bytes(), depth).map_err(|error| error.to_string())?;
    Ok(out)
}

fn write_report(out: &mut String, inspection: &Inspection, prefix: &[u8], depth: usize) -> std::fmt::Result {
    let Inspection { is_etcd: is_etcds, ids, positions: places, term, wal_bytes: log_bytes, members, store } =
        inspection;
    let product = if *is_etcds { "etcd" } else { "kelson" };
    match ids {
        Some((member, cluster)) => writeln!(out, "{product} member {member:x} of cluster {cluster:x}")?,
        None => writeln!(out, "{product} member")?,
    }
    let indexes: Vec<_> = places.iter().map(|(label, index)| format!("{label} {index}")).collect();
    writeln!(out, "entries    {}; term {term}; {} in the WAL", indexes.join(", "), byte_size(*log_bytes))?;
    let (sizes, hash) = (store.sizes(), store.hash_kv(0));
    let hash = hash.map_or_else(|error| error.to_string(), |hash| hash.hash.to_string());
    writeln!(out, "revision   {}, compacted at {}, hash {hash}", store.revision(), store.compact_revision())?;
    let (live, history) = (byte_size(sizes.live_bytes), byte_size(sizes.history_bytes));
    writeln!(out, "keys       {}: {live}, and {history} of history", sizes.keys)?;
    let memory = store.memory_usage();
    let (index, leases) = (byte_size(memory.index_bytes), byte_size(memory.lease_bytes));
    writeln!(out, "memory     a member needs {index} for the key index and {leases} for leases")?;
    let auth = store.auth().load();
    let (users, enabled) = (auth.users().count(), if auth.is_enabled() { "on" } else { "off" });
    writeln!(out, "users      {users}, roles {}, authentication {enabled}", auth.roles().count())?;
    let alarms = store.alarms();
    let alarms: Vec<_> = alarms.iter().map(|alarm| format!("{:?} on {:x}", alarm.alarm(), alarm.member_id)).collect();
    writeln!(out, "alarms     {}", if alarms.is_empty() { "none".to_owned() } else { alarms.join(", ") })?;
    writeln!(out, "members    {}", members.len())?;
    for member in members {
        let role = if member.is_learner { ", learner" } else { "" };
        let urls: Vec<_> = member.peer_ur_ls.iter().map(escape::name).collect();
        writeln!(out, "  {:x}  {}  {}{role}", member.id, escape::name(&member.name), urls.join(","))?;
    }
    let leases = store.leases();
    writeln!(out, "leases     {}", leases.len())?;
    write_list(
        out,
        leases.iter().map(|&(id, ttl)| format!("{id:016x}  TTL {ttl} s, keys: {}", store.lease_key_count(id))),
    )?;
    writeln!(out, "keys by prefix")?;
    write_list(
        out,
        usage_by_prefix(&store.view(), prefix, depth).into_iter().map(|usage| {
            format!("{:>10}  {:>8}  {}*", usage.keys, byte_size(usage.bytes), escape::name(&usage.prefix))
        }),
    )
}

fn write_list(out: &mut String, mut lines: impl Iterator<Item = String>) -> std::fmt::Result {
    lines.by_ref().take(LINES_MAX).try_for_each(|line| writeln!(out, "  {line}"))?;
    match lines.count() {
        0 => Ok(()),
        more => writeln!(out, "  and {more} more"),
    }
}
