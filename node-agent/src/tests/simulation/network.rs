//! Real links in memory, whose frames take a millisecond in each direction.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use mosec_dispatch::Connect;
use mosec_link::LinkError;
use mosec_link::frame::Frame;
use mosec_link::transport::{Connection, FrameReceiver, FrameSender, in_memory};
use mosec_types::topology::Node;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::agent::Agent;
use crate::pool::credit_windows::Upstream;
use crate::upstream::server::serve_link;

/// The resolution of Tokio's clock.
pub(super) const DELAY: Duration = Duration::from_millis(1);

/// Counts the frames of all links, except for heartbeats.
#[derive(Default)]
pub(super) struct Traffic {
    pub(super) sent: AtomicUsize,
    pub(super) delivered: AtomicUsize,
    /// The frames with payloads of requests.
    pub(super) batches: AtomicUsize,
}

/// Connects one kind of upstream to agents, whose names are their positions.
pub(super) struct Network {
    pub(super) agents: Vec<Agent>,
    pub(super) upstream: Upstream,
    pub(super) traffic: Arc<Traffic>,
}

impl Connect for Network {
    fn connect(&self, node: Node) -> BoxFuture<'_, Result<Connection, LinkError>> {
        let agent = self.agents[node.id.as_str().parse::<usize>().unwrap()].clone();
        let connect = || in_memory("gateway/a".parse().unwrap(), "agent/here".parse().unwrap());
        let ((ours, near), (far, theirs)) = (connect(), connect());
        tokio::spawn(relay(near.receiver, far.sender, self.traffic.clone()));
        tokio::spawn(relay(far.receiver, near.sender, self.traffic.clone()));
        tokio::spawn(serve_link(agent, theirs, self.upstream, CancellationToken::new()));
        Box::pin(async { Ok(ours) })
    }
}

async fn relay(mut from: FrameReceiver, to: FrameSender, traffic: Arc<Traffic>) {
    let (wire, mut arriving) = mpsc::unbounded_channel();
    let receive = async {
        while let Ok(Some(frame)) = from.next().await {
            if frame != Frame::Heartbeat {
                traffic.sent.fetch_add(1, Ordering::Relaxed);
                let is_batch = matches!(frame, Frame::Batch(_));
                traffic.batches.fetch_add(is_batch.into(), Ordering::Relaxed);
                wire.send((Instant::now() + DELAY, frame)).unwrap();
            }
        }
    };
    let deliver = async {
        while let Some((due, frame)) = arriving.recv().await {
            sleep_until(due).await;
            to.send(frame).unwrap();
            traffic.delivered.fetch_add(1, Ordering::Relaxed);
        }
    };
    tokio::select! {
        () = receive => {}
        () = deliver => {}
    }
}
