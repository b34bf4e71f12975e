//! Fuzz target for the `:authority` filter that precedes the HTTP/2 decoder: arbitrary client
//! bytes, read in arbitrary chunks.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use futures_util::FutureExt;
use kelson_server::net::authority_filter::AuthorityFilter;
use tokio::io::AsyncReadExt;

use super::engine::{Target, Verdict};

/// The first input byte is the read size.
pub struct AuthorityFilterTarget;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fn read(bytes: &[u8], piece: usize) -> std::io::Result<Vec<u8>> {
    let mut socket = AuthorityFilter::new(bytes, Arc::<AtomicBool>::default());
    let (mut all, mut buffer) = (Vec::new(), vec![0; piece]);
    loop {
        let count = socket.read(&mut buffer).now_or_never().expect("it is all there")?;
        if count == 0 {
            return Ok(all);
        }
        all.extend_from_slice(&buffer[..count]);
    }
}

fn headers(stream: u8, block: &[u8]) -> Vec<u8> {
    [&[0, 0, block.len() as u8, 1, 4, 0, 0, 0, stream][..], block].concat()
}

impl Target for AuthorityFilterTarget {
    const NAME: &'static str = "authority_filter";
    const ITERATIONS: u64 = 4_000;

    fn seeds(&mut self) -> Vec<Vec<u8>> {
        let usual = headers(1, b"\x83\x86\x44\x02/a\x41\x03h:1\x40\x02te\x08trailers");
        let odd = headers(1, b"\x83\x86\x44\x02/a\x41\x08http://h\x40\x02te\x08trailers");
        let referring = headers(3, b"\x83\x86\xc0\xbf\xbe");
        let huffman = headers(5, b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff\x20");
        let cut = [&[0, 0, 2, 1, 0, 0, 0, 0, 7, 0x83, 0x86][..], &[0, 0, 1, 9, 4, 0, 0, 0, 7, 0x81]].concat();
        let empty = headers(1, b"\x81\x83\x86\x84");
        let whole = |frames: &[&[u8]]| [&[7], PREFACE, &frames.concat()].concat();
        vec![
            whole(&[&usual, &referring, &huffman]),
            whole(&[&odd, &referring, &huffman, &cut]),
            whole(&[&empty, &usual, &referring]),
            b"\x01GET / HTTP/1.1\r\nhost: a b\r\n\r\n".to_vec(),
        ]
    }

    fn run(&mut self, input: &[u8]) -> Verdict {
        let Some((&piece, bytes)) = input.split_first() else { return Verdict::of(Err::<(), _>("nothing")) };
        let at_once = read(bytes, 1 << 16).map_err(|error| error.to_string());
        let in_pieces = read(bytes, usize::from(piece.max(1))).map_err(|error| error.to_string());
        assert_eq!(at_once, in_pieces, "how bytes come makes no difference");
        Verdict::of(at_once.map(|read| read == bytes))
    }
}
