//! Waits for the signals that ask a member to stop, and sees to it that it then stops soon, whatever state it is in.
//!
//! Ending without ado is always safe: whatever was acknowledged is in the log. An orderly end only spares others time, so
//! it may take [`ORDERLY_STOP_MAX`] and no more, and a member that does not serve yet has nobody to spare. Only one with millions of keys is
//! [allowed](allow) more, to leave their index to the next process.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use kelson::internal::base::mutants::{Mutant, planted};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::notify_service_manager;

/// Exit code of a process that was told twice.
const EXIT_SECOND_SIGNAL: i32 = 1;
/// How long the leadership may take to be handed over, calls to finish and the checkpoint to be brought up to date, in all.
const GRACEFUL_TIMEOUT: Duration = Duration::from_millis(1800);
/// When the process ends whatever it does, from the first signal on, and from the second.
const FORCED_EXIT_TIMEOUT: Duration = Duration::from_millis(1950);
const SECOND_SIGNAL_TIMEOUT: Duration = Duration::from_millis(100);

/// What is added to the limits after the first signal.
static EXTENSION: OnceLock<Duration> = OnceLock::new();

/// Gives the stop that has just begun more time.
pub fn extend_deadline(extra: Duration) {
    EXTENSION.get_or_init(|| extra);
}

fn extension() -> Duration {
    EXTENSION.get().copied().unwrap_or_default()
}

/// Ends the process in time also where nothing else runs any more: whoever writes a line of the log waits for as long as nobody reads it.
/// That takes a thread which writes none. To be called behind [`asked`], or a signal between the two is heard here alone.
pub fn spawn_watchdog() {
    if planted(Mutant::DeafUntilReady) {
        return;
    }
    let warn = |error: io::Error| tracing::warn!(%error, "failed to start the shutdown watchdog; shutdown may take longer than two seconds");
    let watchdog = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime
            .and_then(|runtime| runtime.block_on(wait_for_forced_exit()))
            .map_or_else(warn, |code| std::process::exit(code));
    };
    if let Err(error) = std::thread::Builder::new().name("signals".to_owned()).spawn(watchdog) {
        warn(error);
    }
}

/// Returns when the process should have ended, and with which exit code.
async fn wait_for_forced_exit() -> io::Result<i32> {
    let (mut terminate, mut interrupt) = register_signals()?;
    next_signal(&mut terminate, &mut interrupt).await;
    tokio::select! {
        () = sleep_until_deadline(FORCED_EXIT_TIMEOUT, std::future::pending()) => return Ok(0),
        _ = next_signal(&mut terminate, &mut interrupt) => {}
    }
    tokio::time::sleep(SECOND_SIGNAL_TIMEOUT).await;
    Ok(EXIT_SECOND_SIGNAL)
}

fn register_signals() -> io::Result<(Signal, Signal)> {
    Ok((signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?))
}

/// Resolves to the name, as Go has it, of the first SIGTERM or SIGINT after the call, even if nobody waits yet. From then on a second
/// one ends the process at once: whoever sends it does not want to wait. To be called within a runtime.
pub fn shutdown_requested() -> impl Future<Output = &'static str> {
    // Here and not at the first poll: a signal that comes while the member starts must not be lost.
    let signals = register_signals();
    async {
        let (mut terminate, mut interrupt) = match signals {
            Ok(signals) => signals,
            Err(error) => {
                tracing::error!(%error, "failed to install signal handlers; only SIGKILL stops this member");
                return std::future::pending().await;
            }
        };
        let name = next_signal(&mut terminate, &mut interrupt).await;
        tokio::spawn(async move {
            let name = next_signal(&mut terminate, &mut interrupt).await;
            tracing::warn!(signal = name, "received a second signal; exiting immediately");
            std::process::exit(EXIT_SECOND_SIGNAL);
        });
        name
    }
}

/// The outcome of `start`, unless this process is asked to stop before: then it ends at once. A member that starts may wait
/// for others for ever, or read its data for long, which nothing but the process's end interrupts.
pub async fn start_or_exit<T>(shutdown: impl Future<Output = &'static str>, start: impl Future<Output = T>) -> T {
    tokio::select! {
        outcome = start => outcome,
        reason = shutdown, if !planted(Mutant::DeafUntilReady) => {
            tracing::info!(reason, "stopping before the member was ready");
            notify_service_manager("STOPPING=1");
            std::process::exit(0);
        }
    }
}

/// Waits for an orderly end, and ends the process without it when it takes too long: nobody who could take the leadership,
/// or calls that wait for a quorum. What was [allowed](allow) beyond the usual is of no use once the state is `left`.
pub async fn finish_or_exit(shutdown: impl Future<Output = ()>, image_saved: impl Future<Output = ()>) {
    tokio::select! {
        () = shutdown => {}
        () = sleep_until_deadline(GRACEFUL_TIMEOUT, image_saved) => {
            let limit = GRACEFUL_TIMEOUT + extension();
            tracing::warn!(?limit, "graceful shutdown timed out; exiting immediately");
            std::process::exit(0);
        }
    }
}

/// Returns after the `usual` time and what was [allowed](allow) beyond it, or without that once the state is `left`.
async fn sleep_until_deadline(base: Duration, image_saved: impl Future<Output = ()>) {
    tokio::time::sleep(base).await;
    tokio::time::timeout(extension(), image_saved).await.ok();
}

async fn next_signal(terminate: &mut Signal, interrupt: &mut Signal) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "terminated",
        _ = interrupt.recv() => "interrupt",
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn deadline_extension_lasts_until_image_is_saved() {
        let (short, long) = (Duration::from_millis(50), Duration::from_secs(600));
        assert!(timeout(long, sleep_until_deadline(Duration::ZERO, pending())).await.is_ok());
        extend_deadline(100 * long);
        assert!(timeout(short, sleep_until_deadline(Duration::ZERO, pending())).await.is_err());
        assert!(timeout(long, sleep_until_deadline(Duration::ZERO, ready(()))).await.is_ok());
        assert!(
            timeout(short, sleep_until_deadline(100 * long, ready(()))).await.is_err(),
            "the base timeout always applies"
        );
    }
}
