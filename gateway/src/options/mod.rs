//! Flags that `mosec-gateway`, `mosectl up` and `python server.py` share.

mod jobs;
pub(crate) mod webhook_secrets;
pub(crate) mod webhooks;

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::str::FromStr;

use clap::{ArgAction, Args, Command, FromArgMatches as _};
use hyper::http::uri::Authority;
use ipnet::IpNet;
use mosec_types::PipelineSpec;
use mosec_types::spec::{MODELS_PATH, contains_path};
use mosec_types::units::{parse_bool, parse_number};

/// Settings of the port for clients.
#[derive(Debug, Clone, Default, Args)]
pub struct HttpOptions {
    /// Origins of web pages that may call the routes, such as https://app.example.com, or * for all.
    #[arg(
        long,
        env = "MOSEC_CORS_ORIGINS",
        value_name = "ORIGINS",
        value_delimiter = ','
    )]
    #[allow(rustdoc::bare_urls)] // The comment is the help of the flag.
    pub(crate) cors_origins: Vec<AllowedOrigin>,
    /// PEM file with the certificate chain for HTTPS. It is reloaded when it changes.
    #[arg(long, env = "MOSEC_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert.
    #[arg(long, env = "MOSEC_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Addresses or networks of proxies whose x-forwarded-for header names the client, such as 10.0.0.0/8.
    #[arg(long, env = "MOSEC_TRUSTED_PROXIES", value_name = "NETWORKS", value_delimiter = ',', value_parser = parse_network)]
    pub(crate) trusted_proxies: Vec<IpNet>,
    /// Maximum number of connections of one client address. By default, an address may use seven eighths of all.
    #[arg(long, env = "MOSEC_MAX_CLIENT_CONNECTIONS", value_name = "NUMBER", value_parser = parse_number::<NonZeroUsize>)]
    pub(crate) max_client_connections: Option<NonZeroUsize>,
    /// Maximum number of requests of one client address whose body is still arriving. By default, an address may use
    /// seven eighths of all.
    #[arg(long, env = "MOSEC_MAX_CLIENT_UPLOADS", value_name = "NUMBER", value_parser = parse_number::<NonZeroUsize>)]
    pub(crate) max_client_uploads: Option<NonZeroUsize>,
    /// Serve /metrics and health checks on this address instead of the port for clients, such as 127.0.0.1:9400.
    #[arg(long, env = "MOSEC_ADMIN", value_name = "IP:PORT")]
    pub(crate) admin: Option<SocketAddr>,
    /// Further paths for health checks, such as /ping. They fail while a route has no ready worker.
    #[arg(long, env = "MOSEC_HEALTH_PATHS", value_name = "PATHS", value_delimiter = ',', value_parser = parse_health_path)]
    pub(crate) health_paths: Vec<String>,
    /// Write one line of JSON for each request to standard output.
    #[arg(long, env = "MOSEC_ACCESS_LOG", value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", hide_default_value = true, value_parser = parse_bool)]
    pub(crate) access_log: bool,
    #[command(flatten)]
    pub(crate) jobs: jobs::JobOptions,
}

impl HttpOptions {
    /// Parses flags such as `--admin=127.0.0.1:9400`. Does not read environment variables.
    ///
    /// # Errors
    ///
    /// Returns an error if a flag is unknown or has an invalid value.
    pub fn from_flags(flags: &[impl AsRef<str>]) -> anyhow::Result<Self> {
        let command = Self::augment_args(Command::new("server").no_binary_name(true));
        let command = command.args_override_self(true).mut_args(|flag| flag.env(None));
        let matches = command.try_get_matches_from(flags.iter().map(AsRef::<str>::as_ref));
        matches
            .and_then(|matches| Self::from_arg_matches(&matches))
            .map_err(|error| {
                // The later paragraphs describe the usage of a command that does not exist.
                let text = error.to_string();
                let reason = text.split("\n\n").next().unwrap_or_default();
                let words: Vec<_> = reason.trim_start_matches("error:").split_whitespace().collect();
                anyhow::anyhow!(words.join(" "))
            })
    }

    /// Checks the routes of a script against `--health-paths`.
    ///
    /// # Errors
    ///
    /// Returns an error if a route has one of these paths.
    pub fn check_routes(&self, pipeline: &PipelineSpec) -> anyhow::Result<()> {
        for path in pipeline.routes.iter().map(|route| &route.path) {
            anyhow::ensure!(
                !self.health_paths.contains(path),
                "{path} is both a route and one of --health-paths: change one of them"
            );
        }
        Ok(())
    }

    /// Returns the scheme of the URLs that clients use.
    pub fn scheme(&self) -> &'static str {
        if self.tls_cert.is_some() { "https" } else { "http" }
    }
}

/// A value of `--cors-origins`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum AllowedOrigin {
    Any,
    /// An origin in the form that browsers send.
    Named(String),
}

impl FromStr for AllowedOrigin {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str =
            "expected an origin without a path or wildcard, such as https://app.example.com:8443, or only *";
        let text = text.trim().to_ascii_lowercase();
        if text == "*" {
            return Ok(Self::Any);
        }
        let (scheme, rest) = text.split_once("://").ok_or(EXPECTED)?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let authority: Authority = rest.parse().map_err(|_| EXPECTED)?;
        let host = authority.host();
        let port = authority.port_u16();
        let is_scheme_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
        let is_valid = !scheme.is_empty()
            && scheme.bytes().all(is_scheme_byte)
            && !host.is_empty()
            && !rest.contains(['*', '@'])
            && (port.is_some() || host == rest);
        if !is_valid {
            return Err(EXPECTED);
        }
        Ok(Self::Named(match (scheme, port) {
            // Browsers omit the default port.
            (_, None) | ("http", Some(80)) | ("https", Some(443)) => format!("{scheme}://{host}"),
            (_, Some(port)) => format!("{scheme}://{host}:{port}"),
        }))
    }
}

/// Parses a value of `--trusted-proxies`.
pub(crate) fn parse_network(text: &str) -> Result<IpNet, &'static str> {
    let text = text.trim();
    let address = text.parse::<IpAddr>();
    address
        .map(|address| address.to_canonical().into())
        .or_else(|_| text.parse())
        .map_err(|_| "expected an IP address or a network, such as 127.0.0.1 or 10.0.0.0/8")
}

/// Parses a value of `--health-paths`.
fn parse_health_path(text: &str) -> Result<String, &'static str> {
    let path = text.trim();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-._~:".contains(c);
    if !path.starts_with('/') || !path.chars().all(is_plain) {
        return Err("expected a path such as /ping, with only letters, digits and the characters /-._~:");
    }
    let parents = ["/openapi", "/mosec", "/v1/files", "/v1/batches"];
    if matches!(path, "/" | "/healthz" | "/metrics" | MODELS_PATH)
        || parents.iter().any(|it| contains_path(it, path))
    {
        return Err("the gateway already serves this path: choose another, such as /ping");
    }
    Ok(path.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_converted_to_the_form_that_browsers_send() {
        for (text, expected) in [
            (" HTTPS://App.Example/", Some("https://app.example")),
            ("https://a:443", Some("https://a")),
            ("http://a:80", Some("http://a")),
            ("http://a:443", Some("http://a:443")),
            ("http://[::1]:3000", Some("http://[::1]:3000")),
            ("chrome-extension://abc", Some("chrome-extension://abc")),
            ("app.example", None),
            ("null", None),
            ("", None),
            ("://a", None),
            ("https://", None),
            ("https://a/page", None),
            ("https://a:port", None),
            ("https://*.example", None),
            ("https://user@a:1", None),
        ] {
            let expected = expected.map(|name| AllowedOrigin::Named(name.into()));
            assert_eq!(text.parse().ok(), expected, "{text}");
        }
    }

    #[test]
    fn errors_name_the_flag_in_one_line() {
        for (flag, expected) in [
            ("--tls-cert=a.pem", "were not provided: --tls-key <FILE>"),
            ("--tls-key=a.pem", "were not provided: --tls-cert <FILE>"),
            ("--access-log=a.log", "invalid value 'a.log' for '--access-log"),
            ("--admin=9400", "invalid value '9400' for '--admin <IP:PORT>'"),
            (
                "--max-client-uploads=0",
                "invalid value '0' for '--max-client-uploads",
            ),
            (
                "--cors-origins=http://a,b",
                "invalid value 'b' for '--cors-origins",
            ),
            (
                "--trusted-proxies=::1,proxy",
                "invalid value 'proxy' for '--trusted-proxies",
            ),
        ] {
            let error = HttpOptions::from_flags(&[flag]).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains('\n'), "{error}");
        }
    }
}
