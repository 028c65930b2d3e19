//! Sends one request, and reads its response to the end without keeping it.

use std::time::{Duration, Instant};

use http_body_util::BodyExt as _;
use hyper::Response;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use mosec_types::route_settings::RouteSettings;

use super::stream::Stream;
use crate::bench::input::{Sample, Target};
use crate::bench::results::outcome::{Cause, Fault, MAX_DETAIL_BYTES, Success};

pub(super) async fn exchange(
    target: &Target,
    sample: &Sample,
    timeout: Duration,
    wants_settings: bool,
) -> Result<Success, Fault> {
    exchange_and_read(target, sample, timeout, wants_settings, |_| {}).await
}

/// Like [`exchange`], but passes each piece of a successful body to `read`.
pub(crate) async fn exchange_and_read(
    target: &Target,
    sample: &Sample,
    timeout: Duration,
    wants_settings: bool,
    read: impl FnMut(&[u8]),
) -> Result<Success, Fault> {
    let result = tokio::time::timeout(timeout, send(target, sample, wants_settings, read)).await;
    result.unwrap_or_else(|_| {
        Err(Fault::new(
            Cause::Timeout,
            &format!("no complete response within {timeout:?}"),
        ))
    })
}

async fn send(
    target: &Target,
    sample: &Sample,
    wants_settings: bool,
    mut read: impl FnMut(&[u8]),
) -> Result<Success, Fault> {
    let mut request = target.request(sample);
    let trace = if wants_settings {
        RouteSettings::TRACE_VALUE
    } else {
        "1"
    };
    request
        .headers_mut()
        .insert("mosec-trace", HeaderValue::from_static(trace));
    let started = Instant::now();
    let response = target
        .client
        .send(request)
        .await
        .map_err(|error| match error.is_connect() {
            true => fault(Cause::Connect, error),
            false => fault(Cause::Disconnect, error),
        })?;
    let head = started.elapsed();
    if !response.status().is_success() {
        return Err(read_error(response).await);
    }
    let (parts, mut body) = response.into_parts();
    let mut stream = Stream::of(&parts.headers);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| fault(Cause::Disconnect, error))?;
        let Some(data) = frame.data_ref() else {
            continue;
        };
        read(data);
        if let Some(stream) = &mut stream {
            stream.read(data, started.elapsed())?;
        }
    }
    let latency = started.elapsed();
    let stream = stream.map(|stream| stream.finish(latency)).transpose()?;
    Ok(Success {
        head,
        latency,
        stream,
        headers: parts.headers,
    })
}

fn fault(cause: Cause, error: impl Into<anyhow::Error>) -> Fault {
    Fault::new(cause, &error.into().root_cause().to_string())
}

async fn read_error(response: Response<Incoming>) -> Fault {
    let (parts, mut body) = response.into_parts();
    let mut bytes = Vec::new();
    while bytes.len() <= MAX_DETAIL_BYTES
        && let Some(Ok(frame)) = body.frame().await
    {
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    let mut fault = Fault::new(Cause::Status(parts.status), &String::from_utf8_lossy(&bytes));
    for name in ["location", "allow", "mosec-hint", "x-request-id"] {
        if let Some(value) = parts.headers.get(name).and_then(|value| value.to_str().ok()) {
            fault.add_header(name, value);
        }
    }
    fault
}
