//! Command-line options of the differential test.

use std::path::PathBuf;

use clap::{Arg, ArgAction, Command, value_parser};
use test_support::etcd::{etcd_tool, search_dir};

/// Parsed command-line options.
pub struct Options {
    /// Number of steps to run.
    pub requests: u64,
    /// PRNG seed.
    pub seed: u64,
    /// Corrupt one in this many responses.
    pub plant: Option<u64>,
    /// Compare the hash of both stores after every step.
    pub hash: bool,
    /// Stop at the first difference and leave the servers running.
    pub hold: bool,
    /// File in which to record steps and responses.
    pub record: Option<PathBuf>,
    /// Number of differences after which the run stops.
    pub differences_max: usize,
    /// The reference etcd binary.
    pub etcd: PathBuf,
    /// Name and binary of the server under test.
    pub candidate: (String, PathBuf),
}

impl Options {
    /// Parses the process's arguments. Returns `None` after printing help.
    pub fn from_args() -> Result<Option<Self>, String> {
        let number = |id: &'static str, help: &'static str| {
            Arg::new(id).long(id).value_name("N").value_parser(value_parser!(u64)).help(help)
        };
        let mut command = Command::new("differential")
            .about("Sends the same random requests to etcd 3.7.5 and to kelson, and compares the answers")
            .after_help(
                "KELSON_PEERS names the directory of the etcd binary, KELSON_BIN a kelson other than the one just built.",
            )
            .arg(number("requests", "Steps to take").default_value("20000"))
            .arg(number("seed", "Start of the random choices; chosen and printed unless given"))
            .arg(number("plant", "Spoil one answer in so many; each must be found"))
            .arg(number("differences", "Stop after so many differences").default_value("10"))
            .arg(Arg::new("hash").long("hash").action(ArgAction::SetTrue).help("Compare hashes of the stores after every step"))
            .arg(Arg::new("hold").long("hold").action(ArgAction::SetTrue).help("Leave both servers running at the first difference"))
            .arg(Arg::new("control").long("control").action(ArgAction::SetTrue).help("Compare etcd with itself"))
            .arg(
                Arg::new("record")
                    .long("record")
                    .value_name("FILE")
                    .value_parser(value_parser!(PathBuf))
                    .help("Write steps and answers for tests/differential/recorded.rs"),
            );
        let matches = match command.try_get_matches_from_mut(std::env::args_os()) {
            Ok(matches) => matches,
            Err(error) if error.use_stderr() => return Err(error.to_string()),
            Err(help) => {
                println!("{help}");
                return Ok(None);
            }
        };
        let number = |id: &str| matches.get_one::<u64>(id).copied();
        let etcd = etcd_binary()?;
        let candidate = if matches.get_flag("control") {
            ("etcd again".to_owned(), etcd.clone())
        } else {
            let built = || PathBuf::from(env!("CARGO_BIN_EXE_kelson"));
            ("kelson".to_owned(), std::env::var_os("KELSON_BIN").map_or_else(built, PathBuf::from))
        };
        let seed = match number("seed") {
            Some(seed) => seed,
            None => u64::from(getrandom::u32().map_err(|error| format!("no random seed: {error}"))?),
        };
        Ok(Some(Self {
            requests: number("requests").unwrap_or_default(),
            seed,
            plant: number("plant").filter(|plant| *plant > 0),
            hash: matches.get_flag("hash"),
            hold: matches.get_flag("hold"),
            record: matches.get_one("record").cloned(),
            differences_max: number("differences").unwrap_or(1).max(1) as usize,
            etcd,
            candidate,
        }))
    }
}

/// Returns the path of the reference etcd binary.
fn etcd_binary() -> Result<PathBuf, String> {
    etcd_tool("etcd").ok_or_else(|| {
        format!(
            "no etcd in {}: unpack etcd-v3.7.5-linux-amd64.tar.gz from https://github.com/etcd-io/etcd/releases, or \
             build it with `git clone --branch v3.7.5 https://github.com/etcd-io/etcd && make -C etcd build`, put the \
             file `etcd` there, or name its directory in KELSON_PEERS",
            search_dir().display()
        )
    })
}
