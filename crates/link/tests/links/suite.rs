//! Tests that run with links in memory, over QUIC, over QUIC and TCP, and without UDP.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mosec_link::frame::Frame;
use mosec_link::transport::{CloseCode, FrameReceiver, FrameSender, LinkSettings};
use mosec_link::{ItemResponse, Window};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::support::*;

macro_rules! suite {
    ($($test:ident),* $(,)?) => {
        mod in_memory {
            $(#[tokio::test(start_paused = true)]
            async fn $test() {
                crate::support::bounded(super::$test(crate::support::memory_pair())).await;
            })*
        }
        mod over_quic {
            $(#[tokio::test]
            async fn $test() {
                crate::support::bounded(async {
                    let pair = crate::support::quic_pair(super::settings()).await;
                    super::$test(pair).await;
                })
                .await;
            })*
        }
        mod without_udp {
            $(#[tokio::test]
            async fn $test() {
                crate::support::bounded_transfer(async {
                    let pair = crate::without_udp::pair(super::settings()).await;
                    super::$test(pair).await;
                })
                .await;
            })*
        }
        mod over_quic_and_tcp {
            $(#[tokio::test]
            async fn $test() {
                crate::support::bounded(async {
                    let pair = crate::support::tcp_pair(super::settings()).await;
                    super::$test(pair).await;
                })
                .await;
            })*
        }
    };
}

suite![
    frames_arrive_unchanged_and_in_order,
    many_large_frames_arrive_at_the_same_time,
    events_of_a_stream_stay_in_order_whatever_their_size,
    responses_that_are_sent_together_share_a_frame,
    a_callback_runs_when_its_frame_has_been_written,
    closing_a_link_sends_the_frames_in_the_queue_and_no_others,
    the_last_frames_arrive_even_if_the_peer_still_sends,
    aborting_a_link_discards_the_frames_in_the_queue,
    dropping_the_upstreams_end_closes_the_link,
    dropping_the_agents_end_closes_the_link,
    no_frame_is_lost_if_the_receiver_stops_waiting,
    idle_agents_send_heartbeats,
];

fn settings() -> LinkSettings {
    LinkSettings {
        // On busy hosts, the last frames may take longer than the default.
        close_grace: Duration::from_secs(10),
        ..LinkSettings::default()
    }
}

async fn frames_arrive_unchanged_and_in_order(mut pair: Pair) {
    async fn transfer(sender: &FrameSender, receiver: &mut FrameReceiver, frames: Vec<Frame>) {
        for frame in &frames {
            sender.send(frame.clone()).unwrap();
        }
        for frame in frames {
            assert_eq!(next_frame(receiver).await, Some(frame));
        }
    }
    let payloads =
        |number: u64| (0..=number % 5).map(move |item| pattern(number + item, 18 * number as usize));
    let from_upstream = (0..300).flat_map(|number| {
        let items = vec![0, 7];
        [
            batch(number, payloads(number)),
            Frame::Cancel { batch: number, items },
        ]
    });
    let from_agent = (0..300).flat_map(|number| {
        let window = Window {
            replicas: 1,
            limit: number as u32,
            offer: None,
            is_shared: false,
        };
        [
            responses(number, payloads(number)),
            Frame::Credit { batch: number },
            Frame::Window {
                stage: stage(2),
                window,
            },
        ]
    });
    let (from_upstream, mut from_agent): (Vec<_>, Vec<_>) = (from_upstream.collect(), from_agent.collect());
    from_agent.push(Frame::Drain);
    tokio::join!(
        transfer(&pair.upstream.sender, &mut pair.agent.receiver, from_upstream),
        transfer(&pair.agent.sender, &mut pair.upstream.receiver, from_agent),
    );
}

async fn many_large_frames_arrive_at_the_same_time(mut pair: Pair) {
    // Together, the frames are much larger than the flow-control window of a connection.
    const COUNT: u64 = 30;
    let payload = |number| pattern(number, 3 * 1024 * 1024);
    let (upstream, agent) = (&mut pair.upstream, &mut pair.agent);
    for number in 0..COUNT {
        upstream.sender.send(batch(number, [payload(number)])).unwrap();
    }
    let echo = async {
        for _ in 0..COUNT {
            let Some(Frame::Batch(batch)) = next_frame(&mut agent.receiver).await else {
                panic!("expected a batch");
            };
            let payloads = batch.items.into_iter().map(|item| item.payload.to_bytes());
            agent.sender.send(responses(batch.number, payloads)).unwrap();
        }
    };
    let check = async {
        let mut missing: BTreeSet<_> = (0..COUNT).collect();
        while !missing.is_empty() {
            let frame = next_frame(&mut upstream.receiver).await.unwrap();
            let number = batch_number(&frame);
            assert!(
                frame == responses(number, [payload(number)]),
                "batch {number} differs"
            );
            assert!(missing.remove(&number), "batch {number} arrived twice");
        }
    };
    tokio::join!(echo, check);
}

async fn events_of_a_stream_stay_in_order_whatever_their_size(mut pair: Pair) {
    const COUNT: u64 = 500;
    let event = |number: u64| {
        let bytes = if number.is_multiple_of(10) { 100_000 } else { 10 };
        ItemResponse {
            last: false,
            ..response(0, pattern(number, bytes))
        }
    };
    for number in 0..COUNT {
        let frame = Frame::Responses {
            batch: 1,
            responses: vec![event(number)],
        };
        pair.agent.sender.send_in_order(frame, None).unwrap();
    }
    let mut received = Vec::new();
    while received.len() < COUNT as usize {
        let Some(Frame::Responses { responses, .. }) = next_frame(&mut pair.upstream.receiver).await else {
            panic!("expected responses");
        };
        received.extend(responses);
    }
    assert!(
        received.into_iter().eq((0..COUNT).map(event)),
        "the events differ"
    );
}

async fn responses_that_are_sent_together_share_a_frame(mut pair: Pair) {
    let payloads = || (0..100).map(|item| pattern(item, 10));
    for (item, payload) in (0..).zip(payloads()) {
        let frame = Frame::Responses {
            batch: 1,
            responses: vec![response(item, payload)],
        };
        pair.agent.sender.send(frame).unwrap();
    }
    let other = responses(2, [Bytes::new()]);
    pair.agent.sender.send(other.clone()).unwrap();
    let receiver = &mut pair.upstream.receiver;
    assert_eq!(next_frame(receiver).await, Some(responses(1, payloads())));
    assert_eq!(next_frame(receiver).await, Some(other));
}

async fn a_callback_runs_when_its_frame_has_been_written(pair: Pair) {
    let (written, mut is_written) = mpsc::unbounded_channel();
    for number in 0..3 {
        let written = written.clone();
        let on_written = Box::new(move || written.send(number).unwrap());
        let frame = responses(1, [Bytes::new()]);
        pair.agent.sender.send_in_order(frame, Some(on_written)).unwrap();
    }
    for number in 0..3 {
        assert_eq!(is_written.recv().await, Some(number));
    }
}

async fn closing_a_link_sends_the_frames_in_the_queue_and_no_others(mut pair: Pair) {
    let frame = |number| responses(number, [pattern(number, 20_000 * number as usize)]);
    let sent: Vec<_> = (0..20).map(frame).collect();
    for frame in &sent {
        pair.agent.sender.send(frame.clone()).unwrap();
    }
    pair.agent.sender.close();
    pair.agent.sender.send(frame(20)).unwrap();
    let mut received = Vec::new();
    while let Some(frame) = next_frame(&mut pair.upstream.receiver).await {
        received.push(frame);
    }
    // Large frames may overtake others.
    received.sort_by_key(batch_number);
    assert!(received == sent, "the frames differ");
    assert_eq!(pair.upstream.receiver.next().await, Ok(None));
}

async fn the_last_frames_arrive_even_if_the_peer_still_sends(mut pair: Pair) {
    let last = responses(1, [pattern(1, 4 * 1024 * 1024)]);
    pair.agent.sender.send(last.clone()).unwrap();
    pair.agent.sender.close();
    drop(pair.agent.receiver);
    let received = loop {
        let items = vec![1];
        let cancel = Frame::Cancel { batch: 1, items };
        pair.upstream.sender.send(cancel).unwrap();
        let next = next_frame(&mut pair.upstream.receiver);
        if let Ok(frame) = timeout(Duration::from_millis(1), next).await {
            break frame;
        }
    };
    assert!(received == Some(last), "the response differs");
}

async fn aborting_a_link_discards_the_frames_in_the_queue(mut pair: Pair) {
    // Waits for a heartbeat. If a link ends directly after its handshake, the peer may only notice it by the idle timeout.
    pair.upstream.receiver.next().await.unwrap();
    pair.upstream.sender.send(batch(1, [Bytes::new()])).unwrap();
    pair.upstream.sender.abort(CloseCode::Closed);
    pair.upstream.sender.send(batch(2, [Bytes::new()])).unwrap();
    let end = pair.agent.receiver.next().await;
    assert!(matches!(end, Ok(None) | Err(_)), "{end:?}");
}

async fn dropping_the_upstreams_end_closes_the_link(mut pair: Pair) {
    drop(pair.upstream);
    assert_eq!(next_frame(&mut pair.agent.receiver).await, None);
}

async fn dropping_the_agents_end_closes_the_link(mut pair: Pair) {
    drop(pair.agent);
    assert_eq!(next_frame(&mut pair.upstream.receiver).await, None);
}

async fn no_frame_is_lost_if_the_receiver_stops_waiting(mut pair: Pair) {
    let payload = |number| pattern(number, [100, 100_000, 300_000][number as usize % 3]);
    let sent: Vec<_> = (0..60).map(|number| batch(number, [payload(number)])).collect();
    for frame in &sent {
        pair.upstream.sender.send(frame.clone()).unwrap();
    }
    let mut received = Vec::new();
    while received.len() < sent.len() {
        tokio::select! {
            frame = pair.agent.receiver.next() => received.push(frame.unwrap().unwrap()),
            () = tokio::task::yield_now() => {}
        }
    }
    received.sort_by_key(batch_number);
    assert!(received == sent, "the frames differ");
}

async fn idle_agents_send_heartbeats(mut pair: Pair) {
    for _ in 0..3 {
        assert_eq!(pair.upstream.receiver.next().await, Ok(Some(Frame::Heartbeat)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_reads_nothing_loses_its_link() {
    let mut pair = memory_pair();
    let mut frames_written = Vec::new();
    for number in 0..2 {
        let (written, is_written) = oneshot::channel();
        let on_written = Box::new(move || written.send(()).unwrap());
        let frame = batch(number, [pattern(number, 1_000_000)]);
        let sender = &pair.upstream.sender;
        sender.send_in_order(frame, Some(on_written)).unwrap();
        frames_written.push(is_written);
        // The second frame stays in the queue while the first one is written.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for is_written in frames_written {
        let discarded = bounded(is_written).await;
        assert!(discarded.is_err(), "the frame was not read");
    }
    bounded(read_until_end(&mut pair.agent.receiver))
        .await
        .unwrap_err();
}
