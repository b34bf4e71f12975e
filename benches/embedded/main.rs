//! Measures a durable member that is embedded in this program, for `benches/run embedded`.
//! `etcd/main.go` does the same with etcd.
//!
//! Prints the seconds from the start to the first read, and the median seconds of sequential puts
//! and linearizable gets of one key.

use std::error::Error;
use std::time::Duration;

use kelson::config::Url;
use kelson::{Config, Server, client};
use tokio::time::Instant;

const KEY: &str = "key";
const VALUE: &[u8] = &[b'v'; 256];
const USAGE: &str = "usage: embedded in-process|TCP DATA_DIR SECONDS";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    if args.is_empty() {
        // A plain `cargo bench` runs every benchmark without arguments.
        eprintln!("skipped; use `benches/run embedded`");
        return Ok(());
    }
    let [transport, data_dir, seconds] = &args[..] else { return Err(USAGE.into()) };
    let period = Duration::try_from_secs_f64(seconds.parse()?)?;
    let listen_client_urls = match transport.as_str() {
        "in-process" => Vec::new(),
        "TCP" => Url::parse_list("http://127.0.0.1:0")?,
        _ => return Err(USAGE.into()),
    };
    let began = Instant::now();
    let server = Server::start(Config { listen_client_urls, ..Config::embedded(data_dir) }).await?;
    // This uses the listener if there is one, and otherwise the channel.
    let client = server.client();
    client.get(KEY).await?;
    println!("Start {}", began.elapsed().as_secs_f64());
    println!("Put {}", median_seconds(period, || client.put(KEY, VALUE)).await?);
    println!("Get {}", median_seconds(period, || client.get(KEY)).await?);
    server.shutdown().await;
    Ok(())
}

async fn median_seconds<T, F>(period: Duration, call: impl Fn() -> F) -> Result<f64, Box<dyn Error>>
where
    F: Future<Output = Result<T, client::Error>>,
{
    let (end, mut latencies) = (Instant::now() + period, Vec::<Duration>::new());
    while latencies.is_empty() || Instant::now() < end {
        let began = Instant::now();
        call().await?;
        latencies.push(began.elapsed());
    }
    latencies.sort_unstable();
    Ok(latencies[latencies.len() / 2].as_secs_f64())
}
