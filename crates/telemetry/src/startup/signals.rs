//! Cancels a token on SIGTERM or SIGINT, and lets daemons survive SIGHUP.

use std::io::IsTerminal as _;

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Returns a token that the first SIGTERM or SIGINT cancels. A second signal exits the process immediately.
///
/// # Errors
///
/// Returns an error if the signal handlers cannot be installed.
pub fn stop_on_signal() -> std::io::Result<CancellationToken> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stop = CancellationToken::new();
    let token = stop.clone();
    mosec_tasks::spawn(async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            if token.is_cancelled() {
                tracing::warn!("received a second signal; exiting immediately");
                std::process::exit(130);
            }
            tracing::info!("received a signal; shutting down gracefully");
            token.cancel();
        }
    });
    Ok(stop)
}

/// Makes SIGHUP have no effect, unless the process logs to a terminal, with which it should end.
///
/// Tools for logs and certificates send this signal to make a daemon reload its files. Unlike `SIG_IGN`, a handler is
/// not inherited by child processes.
pub(crate) fn survive_hangups() -> std::io::Result<()> {
    if std::io::stderr().is_terminal() {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let _context = runtime.enter();
    // Tokio keeps the handler until the process ends.
    signal(SignalKind::hangup()).map(drop)
}
