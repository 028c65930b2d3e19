//! `mosectl health`: checks whether one process is healthy, for health checks of containers and services.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::{Request, StatusCode};
use mosec_api::parse_address;
use mosec_cli::failure::Result;
use mosec_cli::options::Output;
use mosec_tls::http::{Client, Trust};
use serde_json::json;

/// Maximum size of a response. Responses are a word or a sentence.
const MAX_RESPONSE_BYTES: usize = 16 << 10;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl health 127.0.0.1:9400            any process, by its --admin address
  mosectl health 127.0.0.1:8000            a gateway without --admin, by its client port")]
pub struct Args {
    /// Admin address of a process, or address of a gateway, as host:port. If a gateway uses TLS, its certificate is not
    /// checked.
    #[arg(value_parser = parse_address)]
    address: String,
    /// Seconds to wait for a response.
    #[arg(long, default_value = "2", value_parser = parse_timeout)]
    timeout: Duration,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = mosec_types::units::parse_seconds(text)?;
    let is_valid = !timeout.is_zero() && timeout <= Duration::from_secs(60);
    is_valid
        .then_some(timeout)
        .ok_or_else(|| "expected a time above zero, up to 60s".into())
}

pub(crate) async fn run(args: Args) -> Result {
    let limit = args.timeout;
    let response = match tokio::time::timeout(limit, check(&args.address)).await {
        Ok(response) => response,
        Err(_) => Err(anyhow!("no response within {limit:?}")),
    };
    let (message, text) = match &response {
        Ok(message) => (message.clone(), format!("{message}\n")),
        Err(error) => (format!("{error:#}"), String::new()),
    };
    let report = json!({"address": args.address, "healthy": response.is_ok(), "message": message});
    args.output.print(&report, &text)?;
    response.with_context(|| format!("{} is not healthy", args.address))?;
    Ok(())
}

/// Requests the health of a process. Returns an error if it is unhealthy or does not respond.
async fn check(address: &str) -> anyhow::Result<String> {
    let (status, text) = get(address, "/healthz").await?;
    // Gateways of earlier builds have no `/healthz`, or route it to a pipeline, which rejects GET.
    if matches!(status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) {
        let (status, text) = get(address, "/").await?;
        if status == StatusCode::NOT_FOUND {
            bail!("this port has no health check: if the process has --admin, use that address");
        }
        return require_success(status, text);
    }
    require_success(status, text)
}

fn require_success(status: StatusCode, text: String) -> anyhow::Result<String> {
    if !status.is_success() {
        bail!("it responded with {status}: {text}");
    }
    Ok(text)
}

async fn get(address: &str, path: &str) -> anyhow::Result<(StatusCode, String)> {
    match send("http", address, path).await? {
        // A gateway with TLS responds to plain HTTP with this status.
        (StatusCode::UPGRADE_REQUIRED, _) => send("https", address, path).await,
        response => Ok(response),
    }
}

async fn send(scheme: &str, address: &str, path: &str) -> anyhow::Result<(StatusCode, String)> {
    // Checks use an address such as 127.0.0.1 instead of the name in the certificate, and send no secrets.
    let client = Client::new(&Trust::Any)?;
    let request = Request::get(format!("{scheme}://{address}{path}")).body(Bytes::new())?;
    let response = client.send(request).await;
    let response = response.map_err(|error| anyhow!("{}", anyhow::Error::new(error).root_cause()))?;
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
        .collect()
        .await;
    let body = body
        .map_err(|error| anyhow!("cannot read its response: {error}"))?
        .to_bytes();
    Ok((status, String::from_utf8_lossy(&body).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use mosec_telemetry::Admin;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_util::sync::CancellationToken;

    use super::*;

    async fn bind_admin() -> Admin {
        let registry = mosec_telemetry::MetricsRegistry::default();
        let address = "127.0.0.1:0".parse().unwrap();
        Admin::bind(address, registry).await.unwrap()
    }

    async fn error_of(address: String, seconds: u64) -> String {
        let timeout = Duration::from_secs(seconds);
        let output = Output::Table;
        run(Args {
            address,
            timeout,
            output,
        })
        .await
        .unwrap_err()
        .to_string()
    }

    #[tokio::test]
    async fn a_process_that_responds_with_ok_is_healthy() {
        let admin = bind_admin().await;
        let address = admin.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let running = tokio::spawn(admin.run(stop.clone()));
        assert_eq!(check(&address).await.unwrap(), "ok");
        stop.cancel();
        running.await.unwrap();
        let error = error_of(address, 2).await;
        assert!(
            error.contains(" is not healthy") && error.contains("refused"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn a_process_that_does_not_respond_is_not_healthy() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let error = error_of(address, 1).await;
        assert!(error.contains("no response within 1s"), "{error}");
    }

    #[tokio::test]
    async fn the_root_page_is_requested_if_healthz_does_not_exist() {
        for status in ["404 Not Found", "405 Method Not Allowed"] {
            let gateway = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = gateway.local_addr().unwrap().to_string();
            let serving = tokio::spawn(async move {
                for (path, status, text) in [("/healthz", status, ""), ("/", "200 OK", "MOSEC service")] {
                    let (mut stream, _) = gateway.accept().await.unwrap();
                    let mut head = Vec::new();
                    while !head.ends_with(b"\r\n\r\n") {
                        head.push(stream.read_u8().await.unwrap());
                    }
                    let request_line = format!("GET {path} HTTP/1.1\r\n");
                    assert!(head.starts_with(request_line.as_bytes()), "{path}");
                    let length = text.len();
                    let response = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{text}");
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            });
            assert_eq!(check(&address).await.unwrap(), "MOSEC service", "{status}");
            serving.await.unwrap();
        }
    }

    #[tokio::test]
    async fn the_error_for_an_unhealthy_process_contains_its_reason() {
        let admin = bind_admin().await.with_health(|| Err("it drains".into()));
        let address = admin.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let running = tokio::spawn(admin.run(stop.clone()));
        let error = error_of(address, 2).await;
        let reason = " is not healthy\n  because: it responded with 503 Service Unavailable: it drains";
        assert!(error.ends_with(reason), "{error}");
        stop.cancel();
        running.await.unwrap();
    }
}
