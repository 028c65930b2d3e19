//! TLS on the port for clients, with a certificate that is reloaded when its files change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use arc_swap::ArcSwap;
use mosec_files::text;
use prometheus::IntCounter;
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use crate::options::HttpOptions;

/// Time between two reads of the files. Unlike notifications, reading also works with replaced symbolic links and with
/// network file systems.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// First byte that a TLS client sends.
const HANDSHAKE_RECORD: u8 = 22;

pub(crate) struct Tls {
    paths: Paths,
    /// Contents of the files at the start.
    initial: Contents,
    certificate: Arc<CurrentCertificate>,
    pub(super) acceptor: TlsAcceptor,
    /// Does not offer HTTP/2.
    pub(super) http1_acceptor: TlsAcceptor,
}

impl Tls {
    /// Reads the certificate and its key. Returns `None` if TLS is not configured.
    pub(crate) fn load(options: &HttpOptions) -> anyhow::Result<Option<Self>> {
        let Some((cert, key)) = options.tls_cert.clone().zip(options.tls_key.clone()) else {
            return Ok(None);
        };
        let paths = Paths { cert, key };
        let initial = paths.read()?;
        let certificate = Arc::new(CurrentCertificate(ArcSwap::from_pointee(paths.parse(&initial)?)));
        let config = ServerConfig::builder_with_provider(tls_provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(certificate.clone());
        let acceptor = |protocols: &[&str]| {
            let mut config = config.clone();
            config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
            TlsAcceptor::from(Arc::new(config))
        };
        tracing::info!(cert = %paths.cert.display(), "clients must use https");
        Ok(Some(Self {
            paths,
            initial,
            certificate,
            acceptor: acceptor(&["h2", "http/1.1", "http/1.0"]),
            http1_acceptor: acceptor(&["http/1.1", "http/1.0"]),
        }))
    }

    /// Replaces the certificate whenever the files have changed. Runs until it is dropped.
    pub(crate) async fn reload_periodically(&self, failures: &IntCounter) {
        let mut changes = ChangeDetector::new(Ok(self.initial.clone()));
        loop {
            mosec_tasks::tick(POLL_INTERVAL).await;
            let paths = self.paths.clone();
            let read = move || paths.read().map_err(|error| format!("{error:#}"));
            let Ok(contents) = mosec_tasks::spawn_blocking(read).await else {
                continue;
            };
            let Some(changed) = changes.record(contents) else {
                continue;
            };
            let contents = changed.map_err(anyhow::Error::msg);
            match contents.and_then(|contents| self.paths.parse(&contents)) {
                Ok(certificate) => {
                    self.certificate.0.store(Arc::new(certificate));
                    tracing::info!(cert = %self.paths.cert.display(), "reloaded the TLS certificate");
                }
                Err(error) => {
                    failures.inc();
                    let error = format!("{error:#}");
                    tracing::warn!(
                        error,
                        "cannot reload the TLS certificate: the previous one stays in use"
                    );
                }
            }
        }
    }
}

/// Returns the algorithms that the port for clients supports.
#[expect(deprecated, reason = "all TLS libraries use the provider ring")]
pub fn tls_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Waits for the first byte of a connection, and returns whether it starts a handshake. Returns `None` if the client
/// closes the connection instead, as checks of the port do.
pub(crate) async fn starts_with_handshake(stream: &TcpStream) -> Option<bool> {
    let mut first = [0];
    let count = stream.peek(&mut first).await.ok()?;
    (count > 0).then_some(first[0] == HANDSHAKE_RECORD)
}

#[derive(Debug)]
struct CurrentCertificate(ArcSwap<CertifiedKey>);

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load_full())
    }
}

#[derive(Clone)]
struct Paths {
    cert: PathBuf,
    key: PathBuf,
}

#[derive(Clone, PartialEq)]
struct Contents {
    cert: String,
    key: String,
}

impl Paths {
    fn read(&self) -> anyhow::Result<Contents> {
        let read = |flag: &str, path: &Path| {
            text::read_lossy(path).with_context(|| format!("cannot read {flag} {}", path.display()))
        };
        Ok(Contents {
            cert: read("--tls-cert", &self.cert)?,
            key: read("--tls-key", &self.key)?,
        })
    }

    fn parse(&self, contents: &Contents) -> anyhow::Result<CertifiedKey> {
        let cert_path = self.cert.display();
        let key_path = self.key.display();
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(contents.cert.as_bytes()).collect();
        let chain = chain.unwrap_or_default();
        ensure!(
            !chain.is_empty(),
            "--tls-cert {cert_path} is incomplete or invalid: expected certificates in PEM format"
        );
        // The error of the parser is left out, because it may quote the file.
        let key = PrivateKeyDer::from_pem_slice(contents.key.as_bytes()).map_err(|_| {
            anyhow!(
                "--tls-key {key_path} is incomplete or invalid: expected a private key in PEM format, without a password"
            )
        })?;
        CertifiedKey::from_der(chain, key, &tls_provider()).with_context(|| {
            format!("cannot use --tls-key {key_path} as the key of the first certificate in --tls-cert {cert_path}")
        })
    }
}

/// Reports each change of a value once, when two consecutive reads agree. A chain that is still being written could
/// otherwise be used without its later certificates.
struct ChangeDetector<T> {
    reported: T,
    previous: T,
}

impl<T: Clone + PartialEq> ChangeDetector<T> {
    fn new(initial: T) -> Self {
        Self {
            reported: initial.clone(),
            previous: initial,
        }
    }

    fn record(&mut self, value: T) -> Option<T> {
        let is_due = value == self.previous && value != self.reported;
        self.previous = value;
        is_due.then(|| {
            self.reported = self.previous.clone();
            self.previous.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_reported_once_when_it_is_stable() {
        let mut changes = ChangeDetector::new('a');
        let reported: String = "aabcccdccaa"
            .chars()
            .map(|value| changes.record(value).unwrap_or('.'))
            .collect();
        assert_eq!(reported, "....c.....a");
    }

    #[test]
    fn errors_name_the_file_and_the_problem() {
        let create = || rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let (pair, other_key) = (create(), create().signing_key.serialize_pem());
        let (cert, key) = (pair.cert.pem(), pair.signing_key.serialize_pem());
        let paths = Paths {
            cert: "/missing/c".into(),
            key: "/missing/k".into(),
        };
        let half_chain = format!("{cert}{}", &cert[..100]);
        for (cert, key, expected) in [
            ("", &key[..], "--tls-cert /missing/c is incomplete"),
            (&half_chain[..], &key[..], "--tls-cert /missing/c is incomplete"),
            (&cert[..], &key[..100], "--tls-key /missing/k is incomplete"),
            (
                &cert[..],
                &other_key[..],
                "cannot use --tls-key /missing/k as the key",
            ),
        ] {
            let (cert, key) = (cert.into(), key.into());
            let error = paths.parse(&Contents { cert, key }).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
        let error = paths.read().err().unwrap().to_string();
        assert_eq!(error, "cannot read --tls-cert /missing/c");
    }
}
