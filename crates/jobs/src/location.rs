//! Reads the value of `--job-store`. No message repeats it, because it may contain a password.

use std::error::Error as _;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use mosec_wire::http::Trust;
use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, Host, SslMode};

use crate::error::{Error, Result};

/// The path of a SQLite file, or the URL of a PostgreSQL database. It is displayed without credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct Location(pub(crate) Kind);

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Kind {
    Sqlite(PathBuf),
    Postgres(Box<Config>, Trust),
}

impl Location {
    /// Returns the path of a SQLite file.
    pub fn path(&self) -> Option<&Path> {
        match &self.0 {
            Kind::Sqlite(path) => Some(path),
            Kind::Postgres(..) => None,
        }
    }
}

impl From<PathBuf> for Location {
    fn from(path: PathBuf) -> Self {
        // SQLite gives a special meaning to relative names such as `:memory:`.
        Self(Kind::Sqlite(std::path::absolute(&path).unwrap_or(path)))
    }
}

impl FromStr for Location {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim_start_matches('\u{feff}').trim();
        // As a path, a mistyped URL would give each gateway its own store.
        let resembles_url = ["host=", "password=", "postgres:", "postgresql:"]
            .iter()
            .any(|part| text.contains(part));
        match text.split_once("://") {
            Some(("postgres" | "postgresql", rest)) => parse_url(rest).map(Self).map_err(Error::Location),
            None if !text.is_empty() && !resembles_url => Ok(PathBuf::from(text).into()),
            _ => Err(Error::Location(
                "give the path of a file, or postgresql://USER:PASSWORD@HOST/DATABASE".into(),
            )),
        }
    }
}

/// Takes out the parameters that the driver does not know, and lets it parse the rest.
fn parse_url(rest: &str) -> Result<Kind, String> {
    let (base, query) = rest.split_once('?').unwrap_or((rest, ""));
    if query.contains('@') {
        return Err("write `?` in the password as %3F, and `@` in parameters as %40".into());
    }
    // The driver would take the part of a password after `@` for the host.
    let base = base.replacen('@', "%40", base.matches('@').count().saturating_sub(1));
    let (mut mode, mut authorities, mut others) = (None, None, Vec::new());
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=') {
            Some(("sslmode", value)) => mode = Some(value),
            Some(("ssl", "true")) => mode = mode.or(Some("require")),
            Some(("sslrootcert", value)) => authorities = Some(percent_decode_str(value).decode_utf8_lossy()),
            // Hosted services add these for other drivers.
            Some(("pgbouncer" | "supa", _) | ("gssencmode", "disable")) => {}
            _ => others.push(parameter),
        }
    }
    let mut config = Config::from_str(&format!("postgresql://{base}?{}", others.join("&")))
        .map_err(|error| error.source().unwrap_or(&error).to_string())?;
    if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
        return Err("the URL has no host: write postgresql://USER:PASSWORD@HOST/DATABASE".into());
    }
    if config.get_application_name().is_none() {
        config.application_name("mosec-gateway");
    }
    let (mode, mut trust) = choose_tls(mode, authorities.as_deref())?;
    if trust == Trust::Any && config.get_channel_binding() == ChannelBinding::Require {
        trust = Trust::AnyWithKey;
    }
    config.ssl_mode(mode);
    Ok(Kind::Postgres(Box::new(config), trust))
}

/// Follows libpq, except that the system's authorities are the default for `sslrootcert`.
fn choose_tls(mode: Option<&str>, authorities: Option<&str>) -> Result<(SslMode, Trust), String> {
    let mode = mode.unwrap_or(if authorities.is_some() {
        "require"
    } else {
        "prefer"
    });
    let trust = match (mode, authorities) {
        (_, Some("system")) | ("verify-ca" | "verify-full", None) => Trust::System,
        ("verify-full", Some(file)) => Trust::File(file.into()),
        (_, Some(file)) => Trust::FileForAnyName(file.into()),
        (_, None) => Trust::Any,
    };
    match mode {
        "disable" => Ok((SslMode::Disable, Trust::Any)),
        "allow" | "prefer" => Ok((SslMode::Prefer, trust)),
        "require" | "verify-ca" | "verify-full" => Ok((SslMode::Require, trust)),
        _ => Err("`sslmode` must be disable, prefer, require, verify-ca or verify-full".into()),
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let config = match &self.0 {
            Kind::Sqlite(path) => return write!(f, "{}", path.display()),
            Kind::Postgres(config, _) => config,
        };
        let host = match config.get_hosts().first() {
            Some(Host::Tcp(name)) => name.as_str(),
            _ => "",
        };
        let port = config.get_ports().first().unwrap_or(&5432);
        write!(
            f,
            "postgresql://{host}:{port}/{}",
            config.get_dbname().unwrap_or_default()
        )
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reads_the_urls_of_hosted_services() {
        for (query, mode, trust) in [
            ("\r\n", SslMode::Prefer, Trust::Any),
            ("?sslmode=require&pgbouncer=true", SslMode::Require, Trust::Any),
            (
                "?sslmode=require&channel_binding=require",
                SslMode::Require,
                Trust::AnyWithKey,
            ),
            ("?sslmode=verify-full", SslMode::Require, Trust::System),
            ("?sslrootcert=system", SslMode::Require, Trust::System),
            (
                "?sslmode=verify-full&sslrootcert=%2Fca",
                SslMode::Require,
                Trust::File("/ca".into()),
            ),
            (
                "?sslmode=verify-ca&sslrootcert=/ca",
                SslMode::Require,
                Trust::FileForAnyName("/ca".into()),
            ),
        ] {
            let location: Location = format!("postgres://me:p@s/s%21@db:6432/jobs{query}")
                .parse()
                .unwrap();
            assert_eq!(location.to_string(), "postgresql://db:6432/jobs");
            let Kind::Postgres(config, found) = location.0 else {
                panic!("{query}")
            };
            assert_eq!((config.get_ssl_mode(), found), (mode, trust), "{query}");
            assert_eq!(config.get_password().unwrap(), b"p@s/s!");
        }
    }

    #[test]
    fn a_mistyped_url_is_no_path() {
        for text in [
            "",
            "redis://db",
            "postgres:/db",
            "host=db user=me",
            "postgres://db?sslmode=yes",
        ] {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn no_message_has_the_password(url in "(postgres|mysql)://me:(secret[@/?:#&=%,]{0,2}){1,4}@db/jobs") {
            let shown = format!("{:?}", url.parse::<Location>());
            prop_assert!(!shown.contains("secret"), "{}", shown);
        }
    }
}
