//! In-memory mock of the S3 subset that backups use. Google Cloud Storage accepts the same
//! requests.
//!
//! The server can inject faults: reject a request, disconnect before or after executing it, send
//! half a response, or store half an upload and report success. See also [`Quirks`].

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

/// Keys per list response. Kept small to exercise pagination.
const KEYS_PER_PAGE: usize = 7;

/// Lasting faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct Quirks {
    /// Reads of objects get status 503.
    pub fails_reads: bool,
    /// Listings are slow and omit a quarter of their entries.
    pub has_partial_listings: bool,
    /// The body of the response to a [`Rejection`].
    pub error_page: &'static str,
}

#[derive(Default)]
struct State {
    quirks: Quirks,
    /// Objects keyed by `bucket/path`.
    objects: BTreeMap<String, Vec<u8>>,
    uploads: BTreeMap<String, BTreeMap<u32, Vec<u8>>>,
    /// One in this many requests fails. 0 disables fault injection.
    one_in: u64,
    /// PRNG state for fault injection.
    state: u64,
    failures: u64,
    /// The URL to which every request is redirected.
    redirect: Option<String>,
    /// The request line and headers of every request.
    heads: Vec<String>,
    rejection: Option<Rejection>,
}

/// A status for the next `count` requests of a method whose request lines or headers contain `text`.
pub struct Rejection {
    pub method: &'static str,
    pub text: &'static str,
    pub status: &'static str,
    pub count: usize,
}

/// Handle to a mock server that runs until the process exits.
#[derive(Clone)]
pub struct BucketServer {
    pub url: String,
    held: Arc<Mutex<State>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Refuse,
    HangUp,
    HangUpAfter,
    Tear,
}

struct Request {
    head: String,
    method: String,
    path: String,
    query: BTreeMap<String, String>,
    /// Start offset from the `Range` header, sent when the client resumes a truncated download.
    from: Option<usize>,
    body: Vec<u8>,
}

struct Response {
    status: &'static str,
    headers: String,
    body: Vec<u8>,
}

impl BucketServer {
    pub fn start(seed: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let held = Arc::new(Mutex::new(State { state: seed, ..State::default() }));
        let server = Self { url, held };
        let accepting = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                stream.set_nodelay(true).unwrap();
                let server = accepting.clone();
                std::thread::spawn(move || server.serve(&stream));
            }
        });
        server
    }

    /// Makes one in `one_in` requests fail. 0 disables fault injection.
    pub fn fail_one_in(&self, one_in: u64) {
        self.held.lock().one_in = one_in;
    }

    pub fn reject(&self, rejection: Option<Rejection>) {
        self.held.lock().rejection = rejection;
    }

    pub fn set_quirks(&self, quirks: Quirks) {
        self.held.lock().quirks = quirks;
    }

    /// Copies all objects into `dir`, as of one instant.
    pub fn download(&self, dir: &std::path::Path) {
        for (path, bytes) in &self.held.lock().objects {
            std::fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
            std::fs::write(dir.join(path), bytes).unwrap();
        }
    }

    /// Replaces `from` with `to` in the names of all objects.
    pub fn rename(&self, from: &str, to: &str) {
        let objects = &mut self.held.lock().objects;
        *objects = std::mem::take(objects).into_iter().map(|(path, bytes)| (path.replace(from, to), bytes)).collect();
    }

    pub fn failures(&self) -> u64 {
        self.held.lock().failures
    }

    /// Modifies a stored object in place.
    pub fn change(&self, path: &str, change: impl FnOnce(&mut Vec<u8>)) {
        change(self.held.lock().objects.get_mut(path).unwrap_or_else(|| panic!("no object {path}")));
    }

    pub fn insert(&self, path: &str) {
        self.held.lock().objects.insert(path.to_owned(), b"foreign".to_vec());
    }

    pub fn redirect_to(&self, url: &str) {
        self.held.lock().redirect = Some(url.to_owned());
    }

    pub fn request_headers(&self) -> Vec<String> {
        self.held.lock().heads.clone()
    }

    pub fn paths(&self) -> Vec<String> {
        self.held.lock().objects.keys().cloned().collect()
    }

    /// Serves requests until the client or an injected fault closes the connection.
    fn serve(&self, stream: &TcpStream) {
        let mut reader = BufReader::new(stream);
        while let Some(request) = read(&mut reader) {
            let (quirks, is_listing) = (self.held.lock().quirks, request.query.contains_key("list-type"));
            if is_listing && quirks.has_partial_listings {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            let is_refused = quirks.fails_reads && request.method == "GET" && !is_listing;
            let fault = if is_refused { Some(Fault::Refuse) } else { self.held.lock().choose_fault() };
            if fault == Some(Fault::HangUp) {
                return;
            }
            let response = match fault {
                Some(Fault::Refuse) => Response { status: "503 Slow Down", headers: String::new(), body: Vec::new() },
                _ => self.held.lock().respond(request, fault == Some(Fault::Tear)),
            };
            if fault == Some(Fault::HangUpAfter) || !write(stream, &response, fault == Some(Fault::Tear)) {
                return;
            }
        }
    }
}

fn read(reader: &mut impl BufRead) -> Option<Request> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        reader.read_line(&mut line).ok().filter(|&bytes| bytes > 0)?;
        match line.trim_end() {
            "" => break,
            line => lines.push(line.to_owned()),
        }
    }
    let mut words = lines.first()?.split(' ');
    let (method, target) = (words.next()?.to_owned(), words.next()?);
    // A request to a proxy has an absolute URL.
    let target = target.strip_prefix("http://").and_then(|rest| rest.split_once('/')).map_or(target, |(_, path)| path);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key.to_owned(), decode(&value.replace('+', " ")))
    });
    let number = |header: &str| {
        lines.iter().find_map(|line| {
            let (name, value) = line.split_once(':')?;
            let digits = |character: char| !character.is_ascii_digit();
            let value = value.trim_start_matches(digits).split(digits).next()?;
            name.eq_ignore_ascii_case(header).then(|| value.parse().expect("a number"))
        })
    };
    let mut body = vec![0; number("content-length").unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    let (path, query) = (decode(path.trim_start_matches('/')), query.collect());
    Some(Request { head: lines.join("\n"), method, path, query, from: number("range"), body })
}

/// Decodes percent-encoding. The Google Cloud Storage client encodes everything except letters and
/// digits.
fn decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut decoded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (code, rest) = part.split_at(2);
        decoded.push(char::from(u8::from_str_radix(code, 16).expect("two hex digits")));
        decoded += rest;
    }
    decoded
}

/// Writes the response, or half of its body if `tears` is set. Returns true if the connection is
/// still usable.
fn write(mut stream: &TcpStream, response: &Response, tears: bool) -> bool {
    let Response { status, headers, body } = response;
    let length =
        if headers.contains("Content-Length") { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
    let head = format!("HTTP/1.1 {status}\r\n{length}{headers}\r\n");
    let end = if tears { body.len() / 2 } else { body.len() };
    let written = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(&body[..end]));
    written.is_ok() && end == body.len()
}

impl State {
    fn choose_fault(&mut self) -> Option<Fault> {
        // Marsaglia's xorshift.
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        if self.one_in == 0 || !(self.state >> 8).is_multiple_of(self.one_in) {
            return None;
        }
        self.failures += 1;
        let faults = [Fault::Refuse, Fault::HangUp, Fault::HangUpAfter, Fault::Tear];
        Some(faults[(self.state >> 40) as usize % faults.len()])
    }

    fn respond(&mut self, request: Request, tears: bool) -> Response {
        let Request { head, method, path, query, from, mut body } = request;
        self.heads.push(head.clone());
        if let Some(rejection) = &mut self.rejection
            && rejection.count > 0
            && rejection.method == method
            && head.contains(rejection.text)
        {
            rejection.count -= 1;
            let body = if method == "HEAD" { "" } else { self.quirks.error_page };
            return Response { status: rejection.status, headers: String::new(), body: body.into() };
        }
        if let Some(url) = &self.redirect {
            let headers = format!("Location: {url}{}\r\n", head.split(' ').nth(1).unwrap());
            return Response { status: "307 Temporary Redirect", headers, body: Vec::new() };
        }
        let ok =
            |headers: &str, body: String| Response { status: "200 OK", headers: headers.to_owned(), body: body.into() };
        if tears {
            body.truncate(body.len() / 2);
        }
        let upload = query.get("uploadId").cloned();
        match (&*method, upload) {
            ("GET", _) if query.contains_key("list-type") => ok("", self.list(&path, &query)),
            ("GET" | "HEAD", _) => match self.objects.get(&path) {
                None => Response { status: "404 Not Found", headers: String::new(), body: Vec::new() },
                Some(object) => {
                    let (whole, start) = (object.len(), from.unwrap_or(0));
                    let mut headers = format!(
                        "ETag: \"x\"\r\nLast-Modified: Sat, 19 Dec 2026 01:07:33 GMT\r\nContent-Length: {}\r\n",
                        whole - start
                    );
                    let body = if method == "GET" { object[start..].to_vec() } else { Vec::new() };
                    if from.is_some() {
                        headers += &format!("Content-Range: bytes {start}-{}/{whole}\r\n", whole - 1);
                        return Response { status: "206 Partial Content", headers, body };
                    }
                    Response { status: "200 OK", headers, body }
                }
            },
            ("PUT", Some(upload)) => {
                let number = query["partNumber"].parse().expect("a number");
                self.uploads.get_mut(&upload).expect("it was begun").insert(number, body);
                ok(&format!("ETag: \"{number}\"\r\n"), String::new())
            }
            ("PUT", None) => {
                self.objects.insert(path, body);
                ok("ETag: \"x\"\r\n", String::new())
            }
            ("POST", None) => {
                let upload = format!("upload-{}", self.uploads.len());
                self.uploads.insert(upload.clone(), BTreeMap::new());
                ok(
                    "",
                    format!(
                        "<InitiateMultipartUploadResult><UploadId>{upload}</UploadId></InitiateMultipartUploadResult>"
                    ),
                )
            }
            ("POST", Some(upload)) => {
                let parts = self.uploads.get(&upload).expect("it was begun");
                let whole = parts.values().flatten().copied().collect();
                self.objects.insert(path, whole);
                ok("", "<CompleteMultipartUploadResult><ETag>\"x\"</ETag></CompleteMultipartUploadResult>".to_owned())
            }
            ("DELETE", upload) => {
                if upload.is_none() {
                    self.objects.remove(&path);
                }
                Response { status: "204 No Content", headers: String::new(), body: Vec::new() }
            }
            _ => panic!("{method} {path} {query:?} is not for backups"),
        }
    }

    fn list(&self, bucket: &str, query: &BTreeMap<String, String>) -> String {
        let prefix = format!("{bucket}/{}", query.get("prefix").map_or("", |prefix| prefix));
        let after = query.get("continuation-token").cloned().unwrap_or_default();
        // A common prefix has no object.
        let entries = self.objects.iter().filter_map(|(path, object)| {
            let slash = path.strip_prefix(&prefix)?.find('/').filter(|_| query.contains_key("delimiter"));
            Some(slash.map_or((&path[..], Some(object)), |at| (&path[..=prefix.len() + at], None)))
        });
        let mut found = entries.filter(|(path, _)| **path > *after).collect::<BTreeMap<_, _>>().into_iter();
        let page: Vec<_> = found.by_ref().take(KEYS_PER_PAGE).collect();
        let mut text = String::from("<ListBucketResult>");
        for (position, (path, object)) in page.iter().enumerate() {
            if self.quirks.has_partial_listings && (self.state >> (2 * position)).is_multiple_of(4) {
                continue;
            }
            let key = path.strip_prefix(&format!("{bucket}/")).expect("it is in the bucket");
            let Some(object) = object else {
                text += &format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>");
                continue;
            };
            text += &format!(
                "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-12-19T01:07:33.000Z</LastModified>\
                 <ETag>\"x\"</ETag></Contents>",
                object.len()
            );
        }
        if found.next().is_some() {
            text += &format!("<NextContinuationToken>{}</NextContinuationToken>", page[KEYS_PER_PAGE - 1].0);
        }
        text + "</ListBucketResult>"
    }
}
