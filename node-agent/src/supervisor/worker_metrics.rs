//! Receives the `prometheus_client` metrics of workers, and adds them to those of this process (ADR 32).
//!
//! Each process gets an abstract Unix socket, which needs no writable directory. It opens one connection for each page.
//! An isolated process cannot reach abstract sockets, so its socket is in the temporary directory of its pipeline.
//! macOS has none, so all sockets have a path there.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mosec_os::is_portable;
use mosec_provision::secrets::Mask;
use mosec_telemetry::{MetricsRegistry, ReplicaMetrics, ReplicaTotals, Source};
use mosec_types::{ReplicaId, StageKey};
use parking_lot::Mutex;
use rustix::fs::Mode;
use tokio::io::AsyncReadExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex as AsyncMutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::engine_metrics::{MAX_PAGE_BYTES, ReplicaLabels};

/// A process that is killed may leave a page without this line.
const END_OF_PAGE: &str = "# EOF\n";
/// Long, because native code may stop all Python threads of a worker.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause after a failure to accept a connection, for example because no file descriptor is free.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// The task of a process holds the lock until it has read the last page, so the task of the next process waits for it.
type SharedPublisher = Arc<AsyncMutex<Publisher>>;

/// Receives the metrics of the workers of this agent.
#[derive(Default)]
pub(crate) struct MetricsReceiver(Mutex<HashMap<(StageKey, ReplicaId), SharedPublisher>>);

/// The socket of one process. Must be dropped when the process has ended.
pub(super) struct MetricsSocket {
    /// An absolute path, or an abstract name without the null byte at its start.
    pub(super) name: String,
    _has_ended: DropGuard,
}

impl Drop for MetricsSocket {
    fn drop(&mut self) {
        if self.name.starts_with('/') {
            // The worker may have removed it.
            let _ = std::fs::remove_file(&self.name);
        }
    }
}

impl MetricsReceiver {
    /// Opens the socket for the next process of a replica. Without `dir`, it is abstract.
    pub(super) fn listen(
        &self,
        key: (StageKey, ReplicaId),
        labels: ReplicaLabels,
        registry: &MetricsRegistry,
        dir: Option<&Path>,
        mask: Mask,
    ) -> io::Result<MetricsSocket> {
        let name = format!("mosec-metrics-{:016x}", rand::random::<u64>());
        let (listener, name) = match dir.map(|dir| dir.join(&name)) {
            Some(path) => {
                let listener = UnixListener::bind(&path)?;
                if is_portable() {
                    rustix::fs::chmod(&path, Mode::RUSR | Mode::WUSR)?;
                }
                (listener, path.to_string_lossy().into_owned())
            }
            None => (UnixListener::bind(format!("\0{name}"))?, name),
        };
        let new_publisher = || {
            Arc::new(AsyncMutex::new(Publisher {
                labels,
                registry: registry.clone(),
                totals: ReplicaTotals::default(),
                published: None,
                mask: Mask::default(),
            }))
        };
        let publisher = self.0.lock().entry(key).or_insert_with(new_publisher).clone();
        let has_ended = CancellationToken::new();
        let guard = has_ended.clone().drop_guard();
        // The task outlives the guard only for the last page.
        mosec_tasks::spawn(async move { publisher.lock().await.receive(listener, has_ended, mask).await });
        Ok(MetricsSocket {
            name,
            _has_ended: guard,
        })
    }

    /// Removes the metrics of a replica that has stopped.
    pub(crate) fn remove(&self, stage: StageKey, replica: ReplicaId) {
        self.0.lock().remove(&(stage, replica));
    }
}

/// Keeps the metrics of one replica in `registry` until it is dropped.
struct Publisher {
    labels: ReplicaLabels,
    registry: MetricsRegistry,
    totals: ReplicaTotals,
    published: Option<Arc<ReplicaMetrics>>,
    /// Hides the secrets of the current process.
    mask: Mask,
}

impl Publisher {
    /// Reads all pages of one process, and then keeps its counts for the next one.
    async fn receive(&mut self, listener: UnixListener, has_ended: CancellationToken, mask: Mask) {
        self.mask = mask;
        while let Some(accepted) = has_ended.run_until_cancelled(listener.accept()).await {
            match accepted {
                Ok((stream, _)) => self.read_page(stream).await,
                Err(_) => tokio::time::sleep(ERROR_PAUSE).await,
            }
        }
        // This ends with an error when no further page waits.
        let _ = self.read_waiting_pages(listener).await;
        self.totals.end_process();
        self.publish();
    }

    /// Reads the pages that have arrived, even if the runtime has not noticed them yet.
    async fn read_waiting_pages(&mut self, listener: UnixListener) -> io::Result<()> {
        let listener = listener.into_std()?;
        loop {
            let (stream, _) = listener.accept()?;
            stream.set_nonblocking(true)?;
            self.read_page(UnixStream::from_std(stream)?).await;
        }
    }

    async fn read_page(&mut self, stream: UnixStream) {
        // Abstract sockets have no permissions. On macOS, `peer_cred` fails as soon as the worker has closed its end.
        let user = rustix::process::geteuid().as_raw();
        if !is_portable() && !stream.peer_cred().is_ok_and(|peer| peer.uid() == user) {
            return;
        }
        let mut stream = stream.take(MAX_PAGE_BYTES as u64);
        let mut page = String::new();
        let read = tokio::time::timeout(READ_TIMEOUT, stream.read_to_string(&mut page)).await;
        if matches!(read, Ok(Ok(_))) && page.ends_with(END_OF_PAGE) {
            let labels = self.labels.clone();
            let mask = self.mask.clone();
            let parse = move || ReplicaMetrics::parse(&mask.text(page), Source::Worker, &labels);
            if let Ok(page) = mosec_tasks::spawn_blocking(parse).await {
                self.totals.update(page);
                self.publish();
            }
        }
    }

    fn publish(&mut self) {
        self.published = Some(self.registry.include(self.totals.sum(), self.published.as_ref()));
    }
}
