//! Accepts in-memory connections from the member's own process, for `Server::channel`. They are
//! served by the same code and threads as sockets.

use std::sync::Arc;

use hyper::rt::Executor;
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, watch as channel};

use super::{ConnContext, Options, serve};
use crate::api::grpc::peer::PeerAuthFlag;
use crate::api::router::Handler;
use crate::net::io_threads::IoThreads;

/// Serves each pipe from `backlog` until `draining` becomes true.
///
/// Pipes are exempt from the connection limit. They use no descriptors, and remote clients must not
/// be able to lock the host out.
pub async fn accept(
    mut backlog: mpsc::Receiver<DuplexStream>,
    io_threads: Arc<IoThreads>,
    handler: Arc<dyn Handler>,
    options: Options,
    mut draining: channel::Receiver<bool>,
) {
    let options = Arc::new(options);
    loop {
        let pipe = tokio::select! {
            Some(pipe) = backlog.recv() => pipe,
            _ = draining.wait_for(|&draining| draining) => return,
        };
        let (handler, options, draining) = (handler.clone(), options.clone(), draining.clone());
        let (guard, executor) = (io_threads.track_connection(), io_threads.new_executor(&PeerAuthFlag::default()));
        let context =
            ConnContext { address: None, executor: executor.clone(), handler, options, draining, overflow: None };
        executor.execute(async move {
            let (_guard, executor) = (guard, context.executor.clone());
            serve(Box::new(pipe), None, context).await;
            executor.close();
        });
    }
}
