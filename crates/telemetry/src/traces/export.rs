//! Connects the exporter of OpenTelemetry with our HTTP client and our log.

use std::fmt;
use std::time::Duration;

use anyhow::Context as _;
use http_body_util::{BodyExt as _, Limited};
use hyper::StatusCode;
use mosec_tls::http::{Client, Trust};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{Protocol, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use prost::Message;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::log::throttle::Throttle;

/// The default of OpenTelemetry.
const TIMEOUT: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A response has at most a count and a message.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Returns the value of a variable. As in OpenTelemetry, an empty one is not set.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn exporter_variable(name: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

/// Sends spans, with retries.
#[derive(Debug)]
pub(super) struct Exporter(opentelemetry_otlp::SpanExporter);

impl Exporter {
    pub(super) fn new(url: &str, runtime: &Handle) -> anyhow::Result<Self> {
        let certificate = exporter_variable("CERTIFICATE");
        let trust = certificate
            .as_ref()
            .map_or(Trust::System, |file| Trust::File(file.into()));
        let millis = exporter_variable("TIMEOUT").and_then(|text| text.parse().ok());
        let timeout = millis
            .filter(|&millis| millis > 0)
            .map_or(TIMEOUT, Duration::from_millis);
        let client = Client::new(&trust).with_context(|| {
            let file = certificate.unwrap_or_default();
            format!("cannot read {file:?}, which OTEL_EXPORTER_OTLP_CERTIFICATE names")
        })?;
        let sender = Sender {
            client,
            runtime: runtime.clone(),
            timeout,
            warnings: Throttle::new(WARNING_INTERVAL),
        };
        let builder = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_http_client(sender)
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(url)
            .with_timeout(timeout);
        Ok(Self(builder.build()?))
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        // The sender has logged the cause. The SDK would add an error without a cause for each batch.
        if let Err(error) = self.0.export(batch).await {
            tracing::debug!(%error, "dropping a batch of spans");
        }
        Ok(())
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.0.set_resource(resource);
    }
}

struct Sender {
    client: Client,
    /// The thread of the SDK has no runtime.
    runtime: Handle,
    timeout: Duration,
    warnings: Throttle,
}

#[async_trait::async_trait]
impl HttpClient for Sender {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let url = request.uri().clone();
        let result = self
            .runtime
            .spawn(send(self.client.clone(), request, self.timeout))
            .await?;
        if let Some(problem) = describe_problem(&result)
            && self.warnings.is_due(Instant::now())
        {
            tracing::warn!(%url, problem, "cannot send traces");
        }
        // The SDK would log the body, and an error page may quote credentials.
        Ok(result?.map(|_| Bytes::new()))
    }
}

impl fmt::Debug for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sender")
    }
}

async fn send(client: Client, request: Request<Bytes>, timeout: Duration) -> anyhow::Result<Response<Bytes>> {
    let exchange = async {
        let (head, body) = client.send(request).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        anyhow::Ok(Response::from_parts(head, body.unwrap_or_default().to_bytes()))
    };
    let result = tokio::time::timeout(timeout, exchange).await;
    result
        .ok()
        .with_context(|| format!("no response within {timeout:?}"))?
}

fn describe_problem(result: &anyhow::Result<Response<Bytes>>) -> Option<String> {
    const CHECK_URL: &str =
        "check that the receiver accepts OTLP over HTTP at this URL, usually on port 4318";
    Some(match result.as_ref().map(Response::status) {
        Ok(status) if status.is_success() => describe_partial_success(result.as_ref().ok()?.body())?,
        Ok(status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)) => {
            format!("status {status}: check the credentials in OTEL_EXPORTER_OTLP_HEADERS")
        }
        Ok(status) if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
            format!("status {status}: check the receiver, or send fewer traces with OTEL_TRACES_SAMPLER")
        }
        Ok(status) => format!("status {status}: {CHECK_URL}"),
        Err(error) => format!("{error:#}: {CHECK_URL}"),
    })
}

/// `ExportTraceServiceResponse` of OTLP.
#[derive(Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(PartialEq, Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_spans: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// Some receivers send an empty `partial_success` with each success.
fn describe_partial_success(body: &[u8]) -> Option<String> {
    let partial = ExportResponse::decode(body).ok()?.partial_success?;
    let (count, reason) = (partial.rejected_spans, &partial.error_message);
    (partial != PartialSuccess::default())
        .then(|| format!("the receiver has rejected {count} spans: {reason:.500}"))
}
