//! What a member says its memory is used for is what the kernel says it uses.

use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::common::{put_op, then, until};
use crate::processes::{Member, initial_cluster};

/// Keys enough that the program's own needs are a small part.
const TXNS: usize = 1500;
const PUTS: usize = 128;

/// The bytes of each part, as `/debug/memory` says them.
struct Split(Value);

impl Split {
    async fn of(member: &Member) -> Self {
        let address = member.client_url.strip_prefix("http://").unwrap();
        let mut socket = TcpStream::connect(address).await.unwrap();
        let request = format!("GET /debug/memory HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await.unwrap();
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{answer}");
        Self(serde_json::from_str(body).unwrap())
    }

    #[track_caller]
    fn part(&self, name: &str) -> u64 {
        let part = self.parts().find(|(part, _)| *part == name);
        part.unwrap_or_else(|| panic!("no part {name} in {}", self.0)).1
    }

    fn parts(&self) -> impl Iterator<Item = (&str, u64)> {
        let parts = self.0["parts"].as_array().unwrap();
        parts.iter().map(|part| (part["part"].as_str().unwrap(), part["bytes"].as_u64().unwrap()))
    }

    /// Whether it is said of all but a seventh what it is for, and not of much more than there is.
    fn is_known(&self) -> bool {
        let resident = self.0["resident_bytes"].as_u64().unwrap();
        let all: u64 = self.parts().map(|(_, bytes)| bytes).sum();
        self.part("other") * 100 <= resident * 15 && all * 100 <= resident * 115
    }
}

#[tokio::test]
async fn what_memory_is_used_for_is_known() {
    let directory = tempfile::tempdir().unwrap();
    let mut member = Member::new(directory.path(), "m");
    member.start(&initial_cluster([&member]), "new");
    member.ready().await;
    let idle = Split::of(&member).await;
    let mut kv = member.client().kv(0);
    for txn in 0..TXNS {
        let key = |put| format!("/registry/configmaps/namespace-{}/name-{txn:05}-{put:03}", txn % 50);
        kv.txn(then((0..PUTS).map(|put| put_op(&key(put), "a small value")).collect())).await.unwrap();
    }
    let full = Split::of(&member).await;
    let keys = (TXNS * PUTS) as u64;
    let grown = full.part("index") - idle.part("index");
    assert!((keys * 32..keys * 128).contains(&grown), "{}", full.0);
    // The kernel's figure and ours are taken apart from each other. The checkpoint says what it holds when it has ended a round.
    until("it is known what memory is used for", async || Split::of(&member).await.is_known()).await;
}
