//! Connections on which tests write and read single bytes.

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{TestGateway, within};

pub(crate) const INCOMPLETE_POST: &[u8] =
    b"POST /inference HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\n123";

/// Opens a connection and sends `bytes`.
pub(crate) async fn connect_and_send(gateway: &TestGateway, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(gateway.address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream
}

/// Opens a connection and starts a request to `/inference`. `rest` follows its `host` header.
pub(crate) async fn start_post(gateway: &TestGateway, rest: &str) -> TcpStream {
    let request = format!("POST /inference HTTP/1.1\r\nhost: x\r\n{rest}");
    connect_and_send(gateway, request.as_bytes()).await
}

/// Returns all that a new connection receives for a request of the home page.
pub(crate) async fn get_root(gateway: &TestGateway) -> String {
    let request = b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    read_to_end(&mut connect_and_send(gateway, request).await).await
}

/// Reads until the gateway closes or resets the connection.
pub(crate) async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut received = Vec::new();
    within("end of the connection", async {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = stream.read(&mut buffer).await {
            received.extend_from_slice(&buffer[..count]);
        }
    })
    .await;
    String::from_utf8_lossy(&received).into_owned()
}

/// Reads until the received text ends with `end`.
pub(crate) async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut received = Vec::new();
    within("end of the response", async {
        while !received.ends_with(end.as_bytes()) {
            received.push(stream.read_u8().await.expect("the connection is open"));
        }
    })
    .await;
    String::from_utf8(received).unwrap()
}

#[track_caller]
pub(crate) fn assert_starts_with(text: &str, start: &str) {
    assert!(text.starts_with(start), "expected {start:?}: {text}");
}

#[track_caller]
pub(crate) fn assert_ends_with(text: &str, end: &str) {
    assert!(text.ends_with(end), "expected {end:?}: {text}");
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "expected {part:?}: {text}");
}
