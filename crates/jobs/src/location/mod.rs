//! Reads the value of `--job-store`. No message repeats it, because it may contain a password.

mod passwords;
mod url;

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use tokio_postgres::config::Host;

pub(crate) use self::url::Servers;
use crate::error::{Error, Result};

/// The path of a SQLite file, or the URL of a PostgreSQL database. It is displayed without credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct Location(pub(crate) StoreKind);

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum StoreKind {
    Sqlite(PathBuf),
    Postgres(Box<Servers>),
}

impl Location {
    /// Returns the path of a SQLite file.
    pub fn path(&self) -> Option<&Path> {
        match &self.0 {
            StoreKind::Sqlite(path) => Some(path),
            StoreKind::Postgres(..) => None,
        }
    }
}

impl From<PathBuf> for Location {
    fn from(path: PathBuf) -> Self {
        // SQLite gives a special meaning to relative names such as `:memory:`.
        Self(StoreKind::Sqlite(std::path::absolute(&path).unwrap_or(path)))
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
            Some(("postgres" | "postgresql", rest)) => {
                let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
                let servers = Servers::parse(rest, &variable).map_err(Error::Location)?;
                Ok(Self(StoreKind::Postgres(Box::new(servers))))
            }
            None if !text.is_empty() && !resembles_url => Ok(PathBuf::from(text).into()),
            _ => Err(Error::Location(
                "give the path of a file, or postgresql://USER:PASSWORD@HOST/DATABASE".into(),
            )),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let config = match &self.0 {
            StoreKind::Sqlite(path) => return write!(f, "{}", path.display()),
            StoreKind::Postgres(servers) => &servers.hosts[0],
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
    use mosec_tls::http::Trust;
    use proptest::prelude::*;
    use tokio_postgres::config::SslMode;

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
            let StoreKind::Postgres(servers) = location.0 else {
                panic!("{query}")
            };
            let config = &servers.hosts[0];
            assert_eq!(
                (config.get_ssl_mode(), servers.trust.clone()),
                (mode, trust),
                "{query}"
            );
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
