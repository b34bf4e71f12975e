//! A TCP forwarder that gives the clients fixed addresses while the servers behind them change.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The listeners. They close when the router is dropped.
pub struct Router {
    /// The URLs for the clients.
    pub urls: Vec<String>,
    backends: watch::Sender<Vec<SocketAddr>>,
    _listeners: JoinSet<()>,
}

impl Router {
    /// Opens one listener for each of the first backends.
    pub async fn start(backends: Vec<SocketAddr>) -> io::Result<Self> {
        let count = backends.len();
        let backends = watch::Sender::new(backends);
        let mut urls = Vec::new();
        let mut listeners = JoinSet::new();
        for node in 0..count {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            urls.push(format!("http://{}", listener.local_addr()?));
            listeners.spawn(serve(listener, node, backends.subscribe()));
        }
        Ok(Self { urls, backends, _listeners: listeners })
    }

    /// Closes all connections, and spreads new ones over `backends`. An empty list rejects them.
    pub fn route(&self, backends: Vec<SocketAddr>) {
        self.backends.send_replace(backends);
    }
}

async fn serve(listener: TcpListener, node: usize, mut backends: watch::Receiver<Vec<SocketAddr>>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Ok(()) = backends.changed() => connections.abort_all(),
            // The client records the failure of its connection.
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => {
                let backend = backends.borrow().iter().cycle().nth(node).copied();
                if let (Ok((client, _)), Some(backend)) = (accepted, backend) {
                    connections.spawn(forward(client, backend));
                }
            }
        }
    }
}

async fn forward(mut client: TcpStream, backend: SocketAddr) -> io::Result<()> {
    let mut server = TcpStream::connect(backend).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}
