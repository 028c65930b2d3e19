//! Compressed requests and responses.

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use mosec_types::ErrorCode;

use crate::client::{HTTP_VERSIONS, Response, Version, body};
use crate::harness::{ONE_REPLICA, TestGateway, config_with, key, respond, serving, spec};

async fn start_gateway(compression: bool) -> TestGateway {
    let config = config_with(|config| config.compression = compression);
    let mut spec = spec();
    spec.stages[1].streaming = true;
    spec.routes[1].stages.truncate(1);
    let gateway = TestGateway::with_config(config, serving(spec)).await;
    gateway.wait_for_stage(key(1, 1)).await;
    gateway.set_window(key(1, 0), ONE_REPLICA);
    gateway.set_window(key(1, 1), ONE_REPLICA);
    gateway
}

fn gzip(body: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

fn zstd(body: &[u8]) -> Vec<u8> {
    zstd::stream::encode_all(body, 3).unwrap()
}

fn decompressed_text(response: &Response) -> String {
    let mut text = String::new();
    match response.header("content-encoding") {
        Some("gzip") => {
            flate2::read::GzDecoder::new(&response.body[..])
                .read_to_string(&mut text)
                .unwrap();
        }
        Some("zstd") => {
            text = String::from_utf8(zstd::stream::decode_all(&response.body[..]).unwrap()).unwrap();
        }
        None => text.push_str(response.text()),
        Some(other) => panic!("unknown coding {other}"),
    }
    text
}

/// Sends a request, to which the test target responds with `result`. Returns the payload that the target
/// received, and the response that the client received.
async fn exchange(
    gateway: &TestGateway,
    version: Version,
    path: &str,
    headers: &[(&str, &str)],
    sent: impl Into<Bytes>,
    result: &str,
) -> (Vec<u8>, Response) {
    let mut client = gateway.client(version).await;
    let request = client.request_with("POST", path, headers, body(sent));
    let (response, payload) = tokio::join!(request, async {
        let (mut request, _credit) = gateway.next_request().await;
        let payload = request.payload.to_bytes().to_vec();
        if path == "/text" {
            let event = mosec_dispatch::Payload::Bytes(result.to_owned().into());
            request.events(vec![event], tokio::time::Instant::now());
            respond(request, ErrorCode::Ok, "");
        } else {
            respond(request, ErrorCode::Ok, result);
        }
        payload
    });
    (payload, response)
}

#[tokio::test]
async fn requests_are_decompressed_and_responses_compressed() {
    let gateway = start_gateway(true).await;
    let short = "some text that repeats, ".repeat(40);
    let long = "some text that repeats, ".repeat(2000);
    for version in HTTP_VERSIONS {
        for (coding, compressed) in [("gzip", gzip(short.as_bytes())), ("zstd", zstd(short.as_bytes()))] {
            for result in [&short, &long] {
                let headers = [("content-encoding", coding), ("accept-encoding", coding)];
                let sent = compressed.clone();
                let (payload, response) =
                    exchange(&gateway, version, "/inference", &headers, sent, result).await;
                assert_eq!(payload, short.as_bytes(), "{version:?} {coding}");
                assert_eq!(response.header("content-encoding"), Some(coding));
                assert_eq!(response.header("vary"), Some("accept-encoding"));
                assert!(response.body.len() < result.len() / 2);
                assert_eq!(&decompressed_text(&response), result);
            }
        }
    }
}

#[tokio::test]
async fn short_responses_streams_and_responses_without_accept_encoding_are_not_compressed() {
    let gateway = start_gateway(true).await;
    let headers = [("accept-encoding", "gzip, zstd")];
    let post = |path: &'static str, result: &'static str| {
        exchange(&gateway, Version::Http1, path, &headers, "x", result)
    };

    let (_, short) = post("/inference", "thirty-one bytes are unmodified").await;
    short.assert_header("content-encoding", None);
    short.assert_header("vary", None);
    let (_, compressed) = post("/inference", "thirty-two bytes are compressed.").await;
    assert_eq!(compressed.header("content-encoding"), Some("zstd"));
    let (_, stream) = post(
        "/text",
        "streams of events are not compressed, even if they are long",
    )
    .await;
    stream.assert_header("content-encoding", None);
    stream.assert_header("vary", None);
    let text = "some text that repeats, ".repeat(40);
    let (_, plain) = exchange(&gateway, Version::Http1, "/inference", &[], "x", &text).await;
    plain.assert_header("content-encoding", None);
    plain.assert_header("vary", Some("accept-encoding"));
    assert_eq!(plain.text(), text);
}

#[tokio::test]
async fn invalid_unsupported_and_too_large_compressed_bodies_are_rejected() {
    let gateway = start_gateway(true).await;
    let mut client = gateway.client(Version::Http1).await;
    let allowed = gzip(&[b'x'; 1024]);
    let as_gzip = [("content-encoding", "gzip")];
    let (payload, _) = exchange(&gateway, Version::Http1, "/inference", &as_gzip, allowed, "").await;
    assert_eq!(payload.len(), 1024);
    let too_large = "request body is too large";
    let unreadable = "request body could not be read";
    for (coding, sent, status, text) in [
        // The limit applies to the decompressed body.
        ("gzip", gzip(&[b'x'; 1025]), 413, too_large),
        ("zstd", zstd(&vec![b'x'; 1 << 20]), 413, too_large),
        ("gzip", b"no gzip".to_vec(), 400, unreadable),
        ("zstd", zstd(b"cut off")[..9].to_vec(), 400, unreadable),
        ("br", b"{}".to_vec(), 415, ""),
        ("gzip, zstd", b"{}".to_vec(), 415, ""),
    ] {
        let rejected = client
            .request_with("POST", "/inference", &[("content-encoding", coding)], body(sent))
            .await;
        assert_eq!(
            (rejected.status.as_u16(), rejected.text()),
            (status, text),
            "{coding}"
        );
        let supported = (status == 415).then_some("zstd,gzip");
        assert_eq!(rejected.header("accept-encoding"), supported);
        assert_eq!(rejected.header("server").is_some(), status != 415);
    }
    let empty = gzip(b"");
    let response = client
        .request_with("POST", "/inference", &as_gzip, body(empty))
        .await;
    response.assert_text(200, "no data provided");
    assert!(!gateway.has_batch());
}

#[tokio::test]
async fn bodies_are_passed_on_unchanged_if_compression_is_disabled() {
    let gateway = start_gateway(false).await;
    let compressed = gzip(b"{}");
    let headers = [("content-encoding", "gzip"), ("accept-encoding", "gzip")];
    let text = "some text that repeats, ".repeat(40);
    let sent = compressed.clone();
    let (payload, response) = exchange(&gateway, Version::Http1, "/inference", &headers, sent, &text).await;
    assert_eq!(payload, compressed);
    response.assert_header("content-encoding", None);
    response.assert_header("vary", None);
    assert_eq!(response.text(), text);
}

#[tokio::test]
async fn pages_of_the_gateway_are_compressed() {
    let gateway = start_gateway(true).await;
    let mut client = gateway.client(Version::Http1).await;
    let headers = [("accept-encoding", "gzip")];
    let metrics = client.get_with("/metrics", &headers).await;
    assert_eq!(metrics.header("content-encoding"), Some("gzip"));
    assert!(decompressed_text(&metrics).contains("mosec_service_remaining_task 0"));
    let home = client.get_with("/", &headers).await;
    home.assert_header("content-encoding", None);
    assert_eq!(home.text(), "MOSEC service");
}
