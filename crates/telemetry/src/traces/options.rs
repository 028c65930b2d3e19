//! The setting that turns traces on.

use anyhow::{Context as _, bail, ensure};
use hyper::Uri;
use tokio::runtime::Handle;

use super::export::variable;
use super::tracer::Tracer;

const VARIABLE: &str = "MOSEC_OTLP_ENDPOINT";
const PATH: &str = "/v1/traces";

/// Flags that gateways, agents and `mosectl up` share.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct TraceOptions {
    /// Send OpenTelemetry traces to this receiver of OTLP over HTTP, such as http://localhost:4318.
    #[arg(long, env = VARIABLE, hide_env_values = true, value_name = "URL")]
    #[allow(rustdoc::bare_urls)] // The comment is the help of the flag.
    otlp_endpoint: Option<String>,
}

impl TraceOptions {
    pub fn from_environment() -> Self {
        Self {
            otlp_endpoint: variable(VARIABLE),
        }
    }

    /// Starts a tracer whose connections run in `runtime`. Returns `None` if traces are off.
    ///
    /// # Errors
    ///
    /// Returns an error if the URL or a variable of OpenTelemetry is invalid.
    pub fn start(&self, runtime: &Handle) -> anyhow::Result<Option<Tracer>> {
        let endpoint = self.otlp_endpoint.as_deref().unwrap_or_default().trim();
        let has = |name, value| variable(name).is_some_and(|found| found.trim().eq_ignore_ascii_case(value));
        let is_disabled = has("OTEL_SDK_DISABLED", "true") || has("OTEL_TRACES_EXPORTER", "none");
        if endpoint.is_empty() || is_disabled {
            return Ok(None);
        }
        let url = traces_url(endpoint).with_context(|| format!("invalid {VARIABLE} or --otlp-endpoint"))?;
        let tracer = Tracer::start(&url, runtime).with_context(|| format!("cannot send traces to {url}"))?;
        tracing::info!(url, "sending traces");
        Ok(Some(tracer))
    }
}

/// Accepts the URL of a receiver with or without the path for traces.
fn traces_url(text: &str) -> anyhow::Result<String> {
    // This error does not repeat the value, and later messages can.
    ensure!(
        !text.contains(['@', '?', '#']),
        "expected a URL without a user, query or fragment: put credentials into OTEL_EXPORTER_OTLP_HEADERS"
    );
    let uri: Uri = text.parse().unwrap_or_default();
    match (uri.scheme_str(), uri.authority()) {
        (Some(scheme @ ("http" | "https")), Some(address))
            if !address.host().is_empty() && (address.port().is_some() || address == address.host()) =>
        {
            let prefix = uri.path().trim_end_matches('/').trim_end_matches(PATH);
            Ok(format!("{scheme}://{address}{prefix}{PATH}"))
        }
        _ => bail!("expected a URL such as http://localhost:4318, found {text:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_get_the_path_for_traces_once() {
        for (text, expected) in [
            ("http://a:4318", Some("http://a:4318/v1/traces")),
            ("HTTP://[::1]/", Some("http://[::1]/v1/traces")),
            ("https://a/otlp", Some("https://a/otlp/v1/traces")),
            ("https://a/otlp/v1/traces/", Some("https://a/otlp/v1/traces")),
            ("a:4318", None),
            ("grpc://a:4317", None),
            ("http://:4318", None),
            ("http://a:99999", None),
            ("http://me:secret@a", None),
            ("http://a?key=secret", None),
        ] {
            let result = traces_url(text);
            assert!(!format!("{result:?}").contains("secret"));
            assert_eq!(result.ok().as_deref(), expected, "{text}");
        }
    }
}
