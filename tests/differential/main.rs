//! Differential test: sends identical random requests to etcd 3.7.3 and kelson, and compares every
//! field of every response.
//!
//! It needs an etcd binary, so a plain `cargo test` only prints how to run it:
//!
//! ```text
//! KELSON_DIFFERENTIAL=1 cargo test --test differential -- --requests 20000 --seed 7
//! ```
//!
//! Permitted differences are listed in `differential/allowed.rs`, and those that depend on timing
//! in `differential/leases.rs`. The seed reproduces a run.
//! `--control` compares etcd with itself. `--plant 1000` corrupts one response in a thousand and
//! fails unless every corruption is detected. `--record FILE` saves the steps and responses for
//! `recorded.rs`.

#[path = "differential/accounts.rs"]
mod accounts;
#[path = "differential/allowed.rs"]
mod allowed;
#[path = "differential/auth_requests.rs"]
mod auth_requests;
#[path = "support/client.rs"]
mod client;
#[path = "differential/diff.rs"]
mod diff;
#[path = "differential/generator.rs"]
mod generator;
#[path = "support/http.rs"]
mod http;
#[path = "differential/leaders.rs"]
mod leaders;
#[path = "differential/leases.rs"]
mod leases;
#[path = "differential/options.rs"]
mod options;
#[path = "../src/api/gateway/paths.rs"]
mod paths;
#[path = "common/port.rs"]
mod port;
#[path = "support/process.rs"]
mod process;
#[path = "support/random.rs"]
mod random;
#[path = "differential/requests.rs"]
mod requests;
#[path = "differential/run.rs"]
mod run;
#[path = "support/schema.rs"]
mod schema;
#[path = "support/session.rs"]
mod session;
#[path = "differential/spoil.rs"]
mod spoil;
#[path = "support/step.rs"]
mod step;
#[path = "support/watch.rs"]
mod watch;

use std::process::ExitCode;

use kelson::proto;
use options::Options;

fn main() -> ExitCode {
    if std::env::var_os("KELSON_DIFFERENTIAL").is_none() {
        println!("compares kelson with etcd 3.7.3: KELSON_DIFFERENTIAL=1 cargo test --test differential -- --help");
        return ExitCode::SUCCESS;
    }
    let options = match Options::from_args() {
        Ok(Some(options)) => options,
        Ok(None) => return ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = match runtime {
        Ok(runtime) => runtime.block_on(run::run(&options)),
        Err(error) => Err(error.to_string()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
