//! The Unix socket over which `--switch-to` and `--status` reach the running migration. Each
//! connection carries one line of JSON in each direction. Only the socket's owner can connect.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use kelson_base::task;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::UnixListenerStream;

use super::side::Side;
use crate::args::print_stderr;
use crate::cmd::migrate::error::{Error, Result};
use crate::cmd::migrate::follower::RETRY_DELAY;

const SOCKET_FILE: &str = "control";
const LINE_BYTES_MAX: u64 = 64 << 10;
const CONNECTIONS_MAX: usize = 8;

/// The operator's command.
#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    /// The side that is to serve the clients; `None` for `--status`.
    pub side: Option<Side>,
    /// `--allow-direct-clients`.
    pub allows_direct_clients: bool,
    /// `--allow-auth-bypass`.
    pub allows_auth_bypass: bool,
    /// The time after which a hold is abandoned.
    pub hold_timeout: Duration,
}

/// An order, and the way back to the operator.
pub(crate) struct Request {
    /// The command.
    pub order: Order,
    response: oneshot::Sender<Result<String, String>>,
}

impl Request {
    /// Returns true if the operator has interrupted the command.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.response.is_closed()
    }

    /// Logs the outcome of a switch. Sends any outcome if the operator is still waiting.
    pub(crate) fn respond(self, outcome: Result<String, String>) {
        let (Ok(text) | Err(text)) = &outcome;
        if self.order.side.is_some() {
            print_stderr(text);
        }
        drop(self.response.send(outcome));
    }
}

/// Listens in `dir`, which the caller has locked.
pub(crate) fn listen(dir: &Path) -> Result<mpsc::Receiver<Request>> {
    let path = dir.join(SOCKET_FILE);
    let bind = || {
        if fs::exists(&path)? {
            fs::remove_file(&path)?;
        }
        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok::<_, io::Error>(listener)
    };
    let listener = bind().map_err(|error| {
        Error::Fatal(format!("cannot listen at {} ({error}): choose a short, local --state-dir", path.display()))
    })?;
    let (sender, receiver) = mpsc::channel(CONNECTIONS_MAX);
    task::spawn(UnixListenerStream::new(listener).for_each_concurrent(CONNECTIONS_MAX, move |stream| {
        let sender = sender.clone();
        async move {
            if let Err(error) = async { serve(stream?, sender).await }.await {
                print_stderr(&format!("cannot serve the control socket: {error}"));
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }));
    Ok(receiver)
}

async fn serve(mut stream: UnixStream, requests: mpsc::Sender<Request>) -> io::Result<()> {
    let order = receive(&mut stream).await?;
    let (response, outcome) = oneshot::channel();
    requests.send(Request { order, response }).await.map_err(io::Error::other)?;
    tokio::select! {
        outcome = outcome => send(&mut stream, &outcome.map_err(io::Error::other)?).await,
        _ = stream.read_u8() => Ok(()),
    }
}

/// Sends `order` to the migration that runs in `dir`, and waits for the outcome. The inner error is a
/// refusal.
pub(crate) async fn command(dir: &Path, order: &Order) -> Result<Result<String, String>> {
    let mut stream = UnixStream::connect(dir.join(SOCKET_FILE)).await.map_err(|error| {
        Error::Fatal(format!("cannot reach a kelson migrate that runs with --state-dir {}: {error}", dir.display()))
    })?;
    print_stderr("checking both sides, which takes ten seconds or more; clients are served meanwhile");
    let exchange = async {
        send(&mut stream, order).await?;
        receive::<Result<String, String>>(&mut stream).await
    };
    exchange.await.map_err(|error| {
        Error::Fatal(format!(
            "the migration stopped before it responded ({error}), so either side may be the active one: start it \
             again, and repeat this command"
        ))
    })
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await
}

async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut line = String::new();
    match BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(serde_json::from_str(&line)?),
    }
}
