//! Tests of what `h2` receives through the filter, for valid and invalid authorities.

use futures_util::FutureExt;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// Encodes a string literal without Huffman coding.
fn string(text: &[u8]) -> Vec<u8> {
    let len = u8::try_from(text.len()).ok().filter(|len| *len < 127).expect("the length fits in one byte");
    [&[len], text].concat()
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    FrameHeader { len: payload.len(), kind, flags, stream: [0, 0, 0, stream] }.encode(&mut out);
    out.extend_from_slice(payload);
    out
}

fn preface_and_settings() -> Vec<u8> {
    [&PREFACE[..], &frame(SETTINGS, 0, 0, &[])].concat()
}

/// Typical headers in the order of gRPC's C library, where the authority is not last. All literals
/// are added to the table.
fn first_headers(authority: &[u8]) -> Vec<u8> {
    let authority_field = [&[0x40][..], &string(b":authority"), &string(authority)].concat();
    [&[0x44][..], &string(b"/first"), &authority_field, &[0x83, 0x86, 0x40], &string(b"te"), &string(b"trailers")]
        .concat()
}

/// Headers with a new path that reference the first request for everything else.
fn later_headers() -> Vec<u8> {
    [&[0x04][..], &string(b"/later"), &[0xbf, 0x83, 0x86, 0xbe]].concat()
}

/// Feeds `bytes` to `h2` in chunks. Returns the path, the authority and the presence of `te` for
/// each request.
async fn decode_requests(bytes: Vec<u8>, chunk_len: usize) -> Result<Vec<(String, Option<String>, bool)>, h2::Error> {
    let (mut client, server) = tokio::io::duplex(1 << 20);
    let writer = tokio::spawn(async move {
        for chunk in bytes.chunks(chunk_len) {
            client.write_all(chunk).await.unwrap();
            tokio::task::yield_now().await;
        }
        client
    });
    let mut connection = h2::server::handshake(AuthorityFilter::new(server, Arc::default())).await?;
    let mut seen = Vec::new();
    while seen.len() < 2 {
        let Some(request) = connection.accept().await else { break };
        let (request, _) = request?;
        let authority = request.uri().authority().map(ToString::to_string);
        seen.push((request.uri().path().to_owned(), authority, request.headers().contains_key("te")));
    }
    drop(writer.await.unwrap());
    Ok(seen)
}

#[tokio::test]
async fn request_is_served_with_any_authority() {
    let invalid =
        ["#initially=[http://h:2379]", "http://h:2379", "", "unix:/x", "%2Frun%2Fx", "a:1,b:2", "a b", "h\u{e9}.x"];
    for (authority, is_invalid) in
        invalid.map(|invalid| (invalid, true)).into_iter().chain([("h:2379", false), ("[::1]:1", false)])
    {
        let first = first_headers(authority.as_bytes());
        let later = later_headers();
        let cut = first.len() / 2;
        // Padded, with a priority, and in two frames.
        let padded = [&[3][..], &[0; 5], &first[..cut], &[0; 3]].concat();
        let bytes = [
            preface_and_settings(),
            frame(HEADERS, PADDED | PRIORITY, 1, &padded),
            frame(CONTINUATION, END_HEADERS, 1, &first[cut..]),
            frame(0, 1, 1, b"data"),
            frame(HEADERS, END_HEADERS | 1, 3, &later),
        ]
        .concat();
        let seen = (!is_invalid).then(|| authority.to_owned());
        for chunk_len in [1, 7, 1000] {
            let requests = decode_requests(bytes.clone(), chunk_len).await.unwrap();
            let expected = ["/first", "/later"].map(|path| (path.to_owned(), seen.clone(), true));
            assert_eq!(requests, expected, "{authority:?} in pieces of {chunk_len}");
        }
    }
}

/// Reads `bytes` through the filter with a buffer of `chunk_len` bytes.
fn read(bytes: &[u8], chunk_len: usize) -> io::Result<Vec<u8>> {
    let mut socket = AuthorityFilter::new(bytes, Arc::default());
    let (mut all, mut buffer) = (Vec::new(), vec![0; chunk_len]);
    loop {
        let count = socket.read(&mut buffer).now_or_never().expect("reading a slice never blocks")?;
        if count == 0 {
            return Ok(all);
        }
        all.extend_from_slice(&buffer[..count]);
    }
}

#[test]
fn settings_ack_or_request_establishes_connection() {
    let is_established = |bytes: &[u8]| {
        let is_established = Arc::<AtomicBool>::default();
        let mut socket = AuthorityFilter::new(bytes, is_established.clone());
        socket.read_to_end(&mut Vec::new()).now_or_never().expect("reading a slice never blocks").unwrap();
        is_established.load(Ordering::Relaxed)
    };
    assert!(!is_established(b"") && !is_established(&PREFACE[..23]) && !is_established(&preface_and_settings()));
    assert!(is_established(&[preface_and_settings(), frame(SETTINGS, ACK, 0, &[])].concat()));
    assert!(is_established(&[preface_and_settings(), frame(HEADERS, END_HEADERS, 1, &first_headers(b"h"))].concat()));
    assert!(is_established(b"GET / HTTP/1.1\r\n"));
}

#[test]
fn oversized_header_block_is_not_buffered() {
    let mut bytes = [preface_and_settings(), frame(HEADERS, 0, 1, &first_headers(b"a b"))].concat();
    while bytes.len() <= HEADER_BYTES_MAX {
        bytes.extend(frame(CONTINUATION, 0, 1, &[0; FRAME_BYTES_MAX]));
    }
    let mut socket = AuthorityFilter::new(&bytes[..], Arc::default());
    let mut seen = vec![0; bytes.len()];
    socket.read_exact(&mut seen).now_or_never().expect("reading a slice never blocks").unwrap();
    assert_eq!((seen == bytes, socket.partial.len()), (true, 0));
}

proptest! {
    #[test]
    fn other_input_passes_unchanged(bytes: Vec<u8>, chunk_len in 1..64usize) {
        prop_assert_eq!(&read(&bytes, chunk_len).unwrap(), &bytes);
        let data = [preface_and_settings(), frame(0, 0, 1, &bytes), frame(HEADERS, END_HEADERS, 3, &first_headers(b"h:1"))].concat();
        prop_assert_eq!(&read(&data, chunk_len).unwrap(), &data);
    }

    #[test]
    fn output_is_independent_of_chunking(headers: Vec<u8>, chunk_len in 1..64usize) {
        let invalid = frame(HEADERS, END_HEADERS, 1, &first_headers(b"a b"));
        let all = [preface_and_settings(), invalid, frame(HEADERS, END_HEADERS, 3, &headers), headers].concat();
        let outcome = |chunk_len| read(&all, chunk_len).map_err(|error| error.to_string());
        prop_assert_eq!(outcome(chunk_len), outcome(1 << 16));
    }
}
