//! Checks that the packets of an upstream arrive. A firewall may drop them, and still pass those of the agent (ADR 56).
//!
//! Quinn shows an acknowledgement only for a whole stream, so each probe has its own.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use crate::frame::{Frame, FrameBuffer};

/// On an idle link, every second heartbeat causes a probe, whose packet also acknowledges that heartbeat.
const PROBE_INTERVAL: Duration = Duration::from_millis(420);
/// A probe may take this many round trips before it counts as delayed, because large uploads fill the queues of a slow network.
const ROUND_TRIPS: u32 = 3;

/// Sends one probe at a time.
pub struct DeliveryCheck {
    quic: Option<quinn::Connection>,
    probe: Option<BoxFuture<'static, ()>>,
    since_probe: Duration,
}

impl DeliveryCheck {
    pub(super) fn new(quic: Option<quinn::Connection>) -> Self {
        Self {
            quic,
            probe: None,
            since_probe: Duration::ZERO,
        }
    }

    /// Returns the time by which an acknowledgement is overdue. `interval`: the time since the previous call.
    pub fn advance(&mut self, interval: Duration) -> Duration {
        let Some(quic) = &self.quic else {
            return Duration::ZERO;
        };
        self.since_probe += interval;
        if self.probe.is_none() && self.since_probe >= PROBE_INTERVAL {
            (self.probe, self.since_probe) = (create_probe(quic), Duration::ZERO);
        }
        self.probe.take_if(|probe| probe.now_or_never().is_some());
        match self.probe {
            Some(_) => self.since_probe.saturating_sub(quic.rtt() * ROUND_TRIPS),
            None => Duration::ZERO,
        }
    }
}

/// The future completes with the acknowledgement, or with the link. Returns `None` if large frames use all streams.
fn create_probe(quic: &quinn::Connection) -> Option<BoxFuture<'static, ()>> {
    // Agents of all releases accept this frame, and no batch has its number.
    let frame = Frame::Cancel {
        batch: u64::MAX,
        items: vec![0],
    };
    let mut buffer = FrameBuffer::contiguous();
    frame.encode(frame.body_bytes(usize::MAX).ok()?, &mut buffer);
    let mut stream = quic.open_uni().now_or_never()?.ok()?;
    stream.set_priority(i32::MAX).ok()?;
    Some(Box::pin(async move {
        if stream.write_all(&buffer.tail).await.is_ok() && stream.finish().is_ok() {
            let _ = stream.stopped().await;
        }
    }))
}
