//! Metrics of links: transport statistics of open links by node, and counters for all links of the process.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mosec_link::frame::FrameError;
use mosec_link::{LinkError, LinkStats};
use mosec_telemetry::{Counters, Gauges, Kind, MetricsRegistry, ReadMetric, saturating_i64};
use mosec_types::NodeId;
use parking_lot::Mutex;
use prometheus::IntCounter;

use super::Snapshot;

/// Statistics of a link, and the number of its batches in flight.
pub(crate) type LinkValues = (LinkStats, usize);

const GAUGES: [ReadMetric<LinkValues>; 4] = [
    (
        "mosec_link_round_trip_seconds",
        "Estimated round-trip time of a QUIC packet to the node.",
        |(stats, _)| stats.round_trip.as_secs_f64(),
    ),
    (
        "mosec_link_congestion_window_bytes",
        "Congestion window of QUIC: bytes that may be in flight to the node without an acknowledgement.",
        |(stats, _)| stats.congestion_window_bytes as f64,
    ),
    (
        "mosec_link_batches_in_flight",
        "Batches sent over the link and not finished.",
        |(_, in_flight)| *in_flight as f64,
    ),
    (
        "mosec_link_tcp_connected",
        "Whether large requests and responses use TCP (1) or QUIC (0). They use QUIC if TCP is blocked or the node is on the same host.",
        |(stats, _)| f64::from(u8::from(stats.has_tcp || stats.is_tcp_only)),
    ),
];

const COUNTERS: [ReadMetric<LinkValues>; 6] = [
    (
        "mosec_link_sent_packets_total",
        "QUIC packets sent over the open link to the node.",
        |(stats, _)| stats.sent_packets as f64,
    ),
    (
        "mosec_link_lost_packets_total",
        "QUIC packets lost on the open link to the node. Their contents were sent again.",
        |(stats, _)| stats.lost_packets as f64,
    ),
    (
        "mosec_link_sent_bytes_total",
        "Bytes sent over the open link to the node, with QUIC and TCP.",
        |(stats, _)| stats.sent_bytes as f64,
    ),
    (
        "mosec_link_received_bytes_total",
        "Bytes received over the open link to the node, with QUIC and TCP.",
        |(stats, _)| stats.received_bytes as f64,
    ),
    (
        "mosec_link_sent_datagrams_total",
        "UDP datagrams sent over the open link to the node.",
        |(stats, _)| stats.sent_datagrams as f64,
    ),
    (
        "mosec_link_send_calls_total",
        "System calls that sent UDP datagrams over the open link to the node. There are fewer calls than datagrams if the \
         system or the network card supports segmentation offload.",
        |(stats, _)| stats.send_calls as f64,
    ),
];

/// Metrics of all links of a process. Clones share them.
#[derive(Clone)]
pub(crate) struct LinkMetrics {
    open: Open,
    opened: IntCounter,
    lost: Counters,
    pub(crate) cancelled_batches: IntCounter,
    receive_buffer: Gauges,
}

/// The newest link to each node. Older links that are still open are never shown, because a change between links would look
/// like a jump of the counters.
type Open = Arc<Mutex<BTreeMap<NodeId, Weak<dyn Snapshot<Option<LinkValues>>>>>>;

impl LinkMetrics {
    pub(crate) fn new(registry: &MetricsRegistry) -> prometheus::Result<Self> {
        let open = Open::default();
        let read = open.clone();
        registry.read(Kind::Gauge, &GAUGES, &["node"], move || read_links(&read))?;
        let read = open.clone();
        registry.read(Kind::Counter, &COUNTERS, &["node"], move || read_links(&read))?;
        let receive_buffer = registry.gauges(
            "mosec_link_receive_buffer_bytes",
            "Size of the receive buffer of the links' UDP socket. Datagrams that do not fit are lost. The sysctl setting \
             net.core.rmem_max limits it.",
            &[],
        )?;
        let lost = registry.counters(
            "mosec_link_lost_total",
            "Links to nodes that broke while in use, by reason.",
            &["reason"],
        )?;
        for error in ends() {
            lost.with_label_values(&[error.name()]);
        }
        Ok(Self {
            open,
            opened: registry.counter("mosec_link_opened_total", "Links opened to nodes.")?,
            lost,
            cancelled_batches: registry.counter(
                "mosec_link_cancelled_batches_total",
                "Batches cancelled on their node because all of their clients disconnected or timed out.",
            )?,
            receive_buffer,
        })
    }

    pub(crate) fn set_receive_buffer_bytes(&self, bytes: usize) {
        let no_labels: [&str; 0] = [];
        self.receive_buffer
            .with_label_values(&no_labels)
            .set(saturating_i64(bytes));
    }

    /// Counts a link. Its statistics are shown until it is dropped or a newer link to the node is opened.
    pub(crate) fn opened(&self, node: &NodeId, link: &Arc<impl Snapshot<Option<LinkValues>> + 'static>) {
        let link = Arc::downgrade(link);
        self.opened.inc();
        let mut open = self.open.lock();
        open.retain(|_, link| link.strong_count() > 0);
        open.insert(node.clone(), link);
    }

    pub(crate) fn lost(&self, error: &LinkError) {
        self.lost.with_label_values(&[error.name()]).inc();
    }
}

/// Returns one error for each reason why an open link can fail. Their counters exist before the first error, because a
/// counter that starts at 1 has no rate.
fn ends() -> [LinkError; 3] {
    [
        LinkError::Lost(String::new()),
        LinkError::Silent(Duration::ZERO),
        LinkError::Protocol(FrameError::Truncated),
    ]
}

/// Returns the statistics of all open links, except for those without a transport.
fn read_links(open: &Open) -> Vec<(Vec<String>, LinkValues)> {
    // The lock is released first, because reading the statistics may take some time.
    let links = open.lock().clone().into_iter();
    let values = links.filter_map(|(node, link)| Some((vec![node.to_string()], link.upgrade()?.snapshot()?)));
    values.collect()
}
