//! Tests of concurrent reloads of the TLS files.

use std::io::Write;

use super::*;
use crate::tls::files::{Reloader, Sources};

#[tokio::test]
async fn slow_reload_does_not_bring_back_an_older_pair() {
    let files = Files::new();
    let (sources, provider) = (Sources::new(Side::Peer, &files.tls, None), provider::provider(&files.config()));
    let reloader =
        Arc::new(Reloader::open(sources, provider, |files| Ok(files.pair.unwrap().cert[0].clone())).unwrap());
    let reload = || {
        let reloader = reloader.clone();
        tokio::spawn(async move { reloader.current().await.unwrap() })
    };

    // A FIFO in place of the CA file stalls a reload after it has read the first pair.
    let ca = files.tls.trusted_ca_file.clone().unwrap();
    std::fs::remove_file(&ca).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&ca).status().unwrap().success());
    let (slow, path) = (reload(), ca.clone());
    let mut fifo = tokio::task::spawn_blocking(|| std::fs::File::create(path).unwrap()).await.unwrap();
    std::fs::rename(files.write("ca.new", files.authority.pem()), ca).unwrap();

    let second = files.authority.issue("peer", &[]);
    second.write(files.directory.path(), "peer");
    // The stalled reload does not delay this one.
    reload().await.unwrap();
    fifo.write_all(files.authority.pem().as_bytes()).unwrap();
    drop(fifo);
    slow.await.unwrap();

    // Halfway through the next rotation, the cached pair is used.
    files.write("peer.crt", files.authority.issue("peer", &[]).cert);
    assert_eq!(*reload().await.unwrap(), CertificateDer::from_pem_slice(second.cert.as_bytes()).unwrap());
}
