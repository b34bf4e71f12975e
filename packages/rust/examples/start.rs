//! Starts a single-member cluster twice, as tests do, and prints the milliseconds until each has
//! served a read.

use std::time::Instant;

use kelson::testing::Cluster;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    for _ in 0..2 {
        let begun = Instant::now();
        let cluster = Cluster::start(1).await?;
        cluster.client().get("greeting").await?;
        println!("{}", begun.elapsed().as_secs_f64() * 1000.0);
        cluster.shutdown().await;
    }
    Ok(())
}
