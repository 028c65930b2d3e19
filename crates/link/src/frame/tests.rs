use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;
use crate::values::{Offer, PartialBatch};

const LIMIT: usize = 1024 * 1024;

prop_compose! {
    fn stage()(revision in any::<u64>(), stage in any::<u16>()) -> StageKey {
        StageKey { revision: Revision(revision), stage: StageIndex(stage) }
    }
}

/// Returns payloads that are empty, small, or near the limit for copies into a [`FrameBuffer`].
fn payload() -> impl Strategy<Value = Bytes> {
    prop_oneof![3 => vec(any::<u8>(), 0..40), 1 => vec(any::<u8>(), 1000..1100)].prop_map(Bytes::from)
}

prop_compose! {
    fn item()(
        id in any::<u64>(),
        route in any::<u16>(),
        micros in any::<u64>(),
        losses in any::<u8>(),
        traced in any::<bool>(),
        affinity in prop::option::of(any::<NonZeroU32>().prop_map(AffinityKey)),
        headers in payload(),
        payload in payload().prop_map(Payload::Bytes),
    ) -> Item {
        let remaining = Duration::from_micros(micros);
        Item { id: RequestId(id), route: RouteIndex(route), remaining, losses, traced, affinity, headers, payload }
    }
}

prop_compose! {
    fn span()(kind in select(&SpanKind::ALL[..]), stage in any::<u16>(), micros in any::<u32>()) -> Span {
        Span { kind, stage: StageIndex(stage), micros }
    }
}

fn disposition() -> impl Strategy<Value = Disposition> {
    prop_oneof![
        Just(Disposition::Final),
        any::<u8>().prop_map(|losses| Disposition::Rejected { losses }),
        any::<u8>().prop_map(|losses| Disposition::Lost { losses }),
        any::<u8>().prop_map(|losses| Disposition::NoPlace { losses }),
    ]
}

prop_compose! {
    fn response()(
        item in any::<u32>(),
        code in select(ErrorCode::all().collect::<Vec<_>>()),
        disposition in disposition(),
        last in any::<bool>(),
        payload in payload(),
        spans in vec(span(), 0..4),
    ) -> ItemResponse {
        ItemResponse { item, code, disposition, last, payload, spans }
    }
}

fn frame() -> impl Strategy<Value = Frame> {
    let part = (0..=PartialBatch::MAX_WAIT, any::<bool>())
        .prop_map(|(wait, is_returnable)| PartialBatch { wait, is_returnable });
    let offer = prop::sample::select(vec![
        None,
        Some(Offer::Collecting),
        Some(Offer::Open),
        Some(Offer::Busy),
    ]);
    let batch = (any::<u64>(), stage(), vec(item(), 1..8), prop::option::of(part)).prop_map(
        |(number, stage, items, part)| {
            Frame::Batch(Batch {
                number,
                stage,
                items,
                part,
                is_movable: part.is_none() && number % 2 == 0,
            })
        },
    );
    let responses = (any::<u64>(), vec(response(), 1..8))
        .prop_map(|(batch, responses)| Frame::Responses { batch, responses });
    let cancel =
        (any::<u64>(), vec(any::<u32>(), 1..8)).prop_map(|(batch, items)| Frame::Cancel { batch, items });
    let credit = any::<u64>().prop_map(|batch| Frame::Credit { batch });
    let hello = ("[a-z0-9][a-z0-9_-]{0,62}", any::<u64>()).prop_map(|(name, incarnation)| Frame::Hello {
        node: NodeId::new(name).unwrap(),
        incarnation: Incarnation(incarnation),
    });
    let window = (stage(), any::<u32>(), any::<u32>(), offer).prop_map(|(stage, replicas, limit, offer)| {
        Frame::Window {
            stage,
            window: Window {
                replicas,
                limit,
                offer,
                is_shared: limit % 2 == 0,
            },
        }
    });
    let idle = stage().prop_map(|stage| Frame::Idle { stage });
    let demand = (
        stage(),
        proptest::option::of(..u16::MAX),
        proptest::option::of(..u32::MAX),
        any::<([u64; 3], [u32; 3], [bool; 3])>(),
    );
    let demand = demand.prop_map(|(stage, caller, fewest_open, fields)| {
        let (
            [number, last_batch, micros],
            [requests, lanes, group],
            [has_only_jobs, needs_turns, needs_answer],
        ) = fields;
        let waited = Duration::from_micros(micros);
        let demand = Demand {
            number,
            requests,
            lanes,
            group: std::num::NonZeroU32::new(group),
            fewest_open,
            last_batch,
            waited,
            caller: caller.map(StageIndex),
            has_only_jobs,
            needs_turns,
            needs_answer,
        };
        Frame::Demand { stage, demand }
    });
    let room = (stage(), any::<(Option<u32>, u64, bool)>()).prop_map(|(stage, fields)| {
        let (requests, last_batch, needs_answer) = fields;
        let room = Room {
            requests,
            last_batch,
            needs_answer,
        };
        Frame::Room { stage, room }
    });
    prop_oneof![
        4 => batch,
        4 => responses,
        1 => cancel,
        1 => credit,
        1 => hello,
        1 => window,
        1 => idle,
        1 => demand,
        1 => room,
        1 => select(vec![Frame::Ping, Frame::Drain, Frame::Heartbeat]),
    ]
}

/// Encodes a frame, and checks that both kinds of buffers contain the same bytes.
fn encode(frame: &Frame) -> Vec<u8> {
    let body_bytes = frame.body_bytes(LIMIT).unwrap();
    let [contiguous, chunked] = [FrameBuffer::contiguous(), FrameBuffer::chunked()].map(|mut buffer| {
        frame.encode(body_bytes, &mut buffer);
        buffer.into_chunks().concat()
    });
    assert_eq!(contiguous, chunked);
    contiguous
}

/// Decodes a frame, and checks that the decoder allocates memory in proportion to the input.
fn decode(bytes: &[u8]) -> Result<Frame, FrameError> {
    let (header, body) = bytes.split_first_chunk().ok_or(FrameError::Truncated)?;
    let header = Header::decode(header, LIMIT)?;
    if body.len() < header.body_bytes {
        return Err(FrameError::Truncated);
    }
    let frame = header.decode_body(&Bytes::copy_from_slice(&body[..header.body_bytes]))?;
    let allocated = match &frame {
        Frame::Batch(batch) => batch.items.capacity() * size_of::<Item>(),
        Frame::Cancel { items, .. } => items.capacity() * size_of::<u32>(),
        Frame::Responses { responses, .. } => {
            let spans: usize = responses.iter().map(|response| response.spans.capacity()).sum();
            responses.capacity() * size_of::<ItemResponse>() + spans * size_of::<Span>()
        }
        _ => 0,
    };
    // A response has 16 bytes in a frame, and five times as many in memory. The smallest list of spans has space for four.
    assert!(
        allocated <= 8 * bytes.len(),
        "{allocated} bytes for {}",
        bytes.len()
    );
    Ok(frame)
}

/// Writes the actual size of the body into the header, so that only the body may be invalid.
fn set_body_bytes(bytes: &mut [u8]) {
    let body_bytes = (bytes.len() - HEADER_BYTES) as u32;
    bytes[28..HEADER_BYTES].copy_from_slice(&body_bytes.to_le_bytes());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn decoding_returns_the_encoded_frame(frame in frame()) {
        let bytes = encode(&frame);
        prop_assert_eq!(decode(&bytes), Ok(frame));
    }

    #[test]
    fn the_rows_of_a_batch_contain_the_positions_of_its_payloads(items in vec(item(), 1..8)) {
        let bytes = encode(&batch(items.clone()));
        let header = Header::decode(bytes.first_chunk().unwrap(), LIMIT).unwrap();
        let body = &bytes[HEADER_BYTES..];
        let ranges = header.payload_ranges(&body[..header.table_bytes()]).unwrap();
        let payloads: Vec<_> = ranges.into_iter().map(|range| &body[range]).collect();
        let expected: Vec<_> = items.iter().map(|item| item.payload.to_bytes()).collect();
        prop_assert_eq!(payloads, expected);
    }

    #[test]
    fn truncated_bodies_are_rejected(frame in frame(), end in any::<Index>()) {
        let mut bytes = encode(&frame);
        let body_bytes = bytes.len() - HEADER_BYTES;
        // The name in `Hello` extends to the end of the frame, so a shorter one is valid as well.
        prop_assume!(body_bytes > 0 && frame.kind() != FrameKind::Hello);
        bytes.truncate(HEADER_BYTES + end.index(body_bytes));
        set_body_bytes(&mut bytes);
        prop_assert_eq!(decode(&bytes), Err(FrameError::Truncated));
    }

    #[test]
    fn extra_bytes_are_rejected(frame in frame(), extra in vec(any::<u8>(), 1..20)) {
        prop_assume!(frame.kind() != FrameKind::Hello);
        let mut bytes = encode(&frame);
        bytes.extend(&extra);
        set_body_bytes(&mut bytes);
        prop_assert_eq!(decode(&bytes), Err(FrameError::Trailing(extra.len())));
    }

    #[test]
    fn each_frame_has_one_encoding(frame in frame(), changes in vec((any::<Index>(), any::<u8>()), 1..6)) {
        let mut bytes = encode(&frame);
        for (position, value) in changes {
            let position = position.index(bytes.len());
            bytes[position] = value;
        }
        set_body_bytes(&mut bytes);
        if let Ok(decoded) = decode(&bytes) {
            prop_assert_eq!(encode(&decoded), bytes);
        }
    }

    #[test]
    fn arbitrary_bytes_are_decoded_or_rejected(
        kind in select(&FrameKind::ALL[..]),
        items in 0..8u16,
        body in vec(any::<u8>(), 0..400),
    ) {
        let _ = decode(&body);
        // With a valid header, the decoder reads the body too.
        let bytes = [&header(kind, items, body.len() as u32)[..], &body].concat();
        if let Ok(decoded) = decode(&bytes) {
            prop_assert_eq!(encode(&decoded), bytes);
        }
    }
}

fn header(kind: FrameKind, items: u16, body_bytes: u32) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&MAGIC);
    header[4] = VERSION;
    header[5] = kind as u8;
    header[6..8].copy_from_slice(&items.to_le_bytes());
    header[28..].copy_from_slice(&body_bytes.to_le_bytes());
    header
}

fn request(headers: &'static [u8], payload: Bytes) -> Item {
    Item {
        id: RequestId(1),
        route: RouteIndex(5),
        remaining: Duration::from_micros(2),
        losses: 6,
        traced: true,
        affinity: NonZeroU32::new(7).map(AffinityKey),
        headers: Bytes::from_static(headers),
        payload: Payload::Bytes(payload),
    }
}

fn batch(items: Vec<Item>) -> Frame {
    Frame::Batch(Batch {
        part: None,
        is_movable: false,
        number: 0x0807_0605_0403_0201,
        stage: StageKey {
            revision: Revision(9),
            stage: StageIndex(0x1211),
        },
        items,
    })
}

#[test]
fn a_batch_has_the_documented_layout() {
    let expected = [
        b"msec\x06\x01\x01\0".as_slice(),
        &[1, 2, 3, 4, 5, 6, 7, 8],
        &[9, 0, 0, 0, 0, 0, 0, 0, 0x11, 0x12, 0, 0],
        &[39, 0, 0, 0],
        &[1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0],
        &[3, 0, 0, 0, 4, 0, 0, 0, 5, 0, 6, 1, 7, 0, 0, 0],
        b"a:b\nxyz",
    ];
    let frame = batch(vec![request(b"a:b\n", Bytes::from_static(b"xyz"))]);
    assert_eq!(encode(&frame), expected.concat());
}

#[test]
fn a_response_has_the_documented_layout() {
    for (disposition, [number, losses]) in [
        (Disposition::Final, [0, 0]),
        (Disposition::Rejected { losses: 0 }, [1, 0]),
        (Disposition::Rejected { losses: 5 }, [1, 5]),
        (Disposition::Lost { losses: 255 }, [2, 255]),
    ] {
        let span = Span {
            kind: SpanKind::Worker,
            stage: StageIndex(6),
            micros: 7,
        };
        let response = ItemResponse {
            item: 0x0403_0201,
            code: ErrorCode::Worker,
            disposition,
            last: true,
            payload: Bytes::from_static(b"xy"),
            spans: vec![span],
        };
        let frame = Frame::Responses {
            batch: 8,
            responses: vec![response],
        };
        let row = [1u8, 2, 3, 4, 2, 0, 0, 0, 3, 0, 1, 0, 1, number, losses, 0];
        let expected = [row.as_slice(), &[5, 6, 0, 7, 0, 0, 0], b"xy"];
        assert_eq!(encode(&frame)[HEADER_BYTES..], expected.concat());
    }
}

#[test]
fn invalid_headers_are_rejected_before_the_body_arrives() {
    let error = |header: [u8; HEADER_BYTES]| Header::decode(&header, LIMIT).unwrap_err();
    let changed = |position: usize, value: u8| {
        let mut changed = header(FrameKind::Batch, 1, 32);
        changed[position] = value;
        changed
    };
    assert!(Header::decode(&header(FrameKind::Batch, 1, 32), LIMIT).is_ok());
    assert_eq!(error(changed(0, b'x')), FrameError::Magic(*b"xsec"));
    assert_eq!(error(changed(4, 2)), FrameError::Version(2));
    assert_eq!(error(changed(5, 0)), FrameError::Kind(0));
    assert_eq!(error(changed(26, 1)), FrameError::InvalidField);
    assert_eq!(error(header(FrameKind::Batch, 0, 0)), FrameError::NoItems);
    let too_many = header(FrameKind::Batch, u16::MAX, 1000);
    assert_eq!(error(too_many), FrameError::Truncated);
    assert_eq!(error(header(FrameKind::Responses, 2, 31)), FrameError::Truncated);
    assert_eq!(error(header(FrameKind::Credit, 0, 5)), FrameError::Trailing(5));
    assert_eq!(error(header(FrameKind::Hello, 0, 8)), FrameError::Truncated);
    assert_eq!(error(header(FrameKind::Hello, 0, 72)), FrameError::Trailing(1));
    let too_large = FrameError::TooLarge {
        bytes: u32::MAX as usize,
        limit: LIMIT,
    };
    assert_eq!(error(header(FrameKind::Batch, 1, u32::MAX)), too_large);
}

#[test]
fn unused_fields_of_a_header_must_be_zero() {
    for (mut header, unused) in [
        (header(FrameKind::Drain, 0, 0), 6),
        (header(FrameKind::Window, 0, 8), 8),
        (header(FrameKind::Cancel, 1, 4), 16),
        (header(FrameKind::Credit, 0, 0), 24),
    ] {
        assert!(Header::decode(&header, LIMIT).is_ok());
        header[unused] = 1;
        assert_eq!(Header::decode(&header, LIMIT), Err(FrameError::InvalidField));
    }
}

#[test]
fn unknown_dispositions_are_rejected() {
    for [last, disposition, losses, reserved] in [[2, 0, 0, 0], [1, 0, 1, 0], [1, 4, 0, 0], [1, 1, 0, 1]] {
        let mut bytes = header(FrameKind::Responses, 1, 16).to_vec();
        bytes.extend([0; 12]);
        bytes.extend([last, disposition, losses, reserved]);
        assert_eq!(decode(&bytes), Err(FrameError::InvalidField));
    }
}

#[test]
fn frames_with_too_many_bytes_or_items_are_not_encoded() {
    let batch_of = |count| batch(vec![request(b"", Bytes::from(vec![0; 100])); count]);
    assert_eq!(batch_of(0).body_bytes(LIMIT), Err(FrameError::NoItems));
    assert_eq!(batch_of(2).body_bytes(264), Ok(264));
    let too_large = FrameError::TooLarge {
        bytes: 264,
        limit: 263,
    };
    assert_eq!(batch_of(2).body_bytes(263), Err(too_large));
    let too_many = FrameError::TooManyItems(65_536);
    assert_eq!(batch_of(65_536).body_bytes(usize::MAX), Err(too_many));
}

#[test]
fn the_default_limit_permits_the_largest_request_and_the_maximum_number_of_items() {
    let bytes = MAX_LINK_REQUEST_BYTES as usize;
    let largest = vec![request(&[0; MAX_HEADER_BYTES], Bytes::from(vec![0; bytes]))];
    let part = Bytes::from(vec![0; bytes / MAX_ITEMS]);
    for items in [largest, vec![request(b"", part); MAX_ITEMS]] {
        assert!(batch(items).body_bytes(DEFAULT_MAX_BODY_BYTES).is_ok());
    }
}

#[test]
fn large_payloads_are_not_copied() {
    let payload = Bytes::from(vec![7; 4096]);
    let frame = batch(vec![request(b"", payload.clone())]);
    let mut buffer = FrameBuffer::chunked();
    frame.encode(frame.body_bytes(LIMIT).unwrap(), &mut buffer);
    let chunks = buffer.into_chunks();
    assert_eq!(chunks[1].as_ptr(), payload.as_ptr());

    let header = Header::decode(chunks[0].first_chunk().unwrap(), LIMIT).unwrap();
    let body = Bytes::from(chunks.concat()).slice(HEADER_BYTES..);
    let Ok(Frame::Batch(decoded)) = header.decode_body(&body) else {
        panic!("expected a batch");
    };
    assert_eq!(
        decoded.items[0].payload.to_bytes().as_ptr(),
        body[body.len() - 4096..].as_ptr()
    );
}
