//! Reads the URL of a PostgreSQL database, with the parameters and variables of libpq.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::path::PathBuf;
use std::time::Duration;

use mosec_tls::http::Trust;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use rand::seq::SliceRandom as _;
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, Host, LoadBalanceHosts, SslMode, TargetSessionAttrs};

use super::passwords;

/// Variables and their parameters. They only complete a URL without a host, because they may be meant for another
/// database, such as that of a worker.
const VARIABLES: [(&str, &str); 13] = [
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGPORT", "port"),
    ("PGDATABASE", "dbname"),
    ("PGUSER", "user"),
    ("PGOPTIONS", "options"),
    ("PGAPPNAME", "application_name"),
    ("PGCONNECT_TIMEOUT", "connect_timeout"),
    ("PGLOADBALANCEHOSTS", "load_balance_hosts"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGCHANNELBINDING", "channel_binding"),
];

/// Values are percent-encoded. Those of `host`, `hostaddr` and `port` are lists with commas.
type Parameters<'a> = BTreeMap<&'a str, String>;

/// The servers that may have the database.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Servers {
    /// At least one. Each has one host and one port.
    pub(super) hosts: Vec<Config>,
    pub(crate) trust: Trust,
    password_file: Option<PathBuf>,
    /// Variables that libpq would have used.
    pub(crate) ignored: Vec<&'static str>,
}

impl Servers {
    /// `rest` is the URL after its scheme.
    pub(super) fn parse(rest: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<Self, String> {
        let mut parameters = read_parameters(rest)?;
        let ignored = add_variables(&mut parameters, variable);
        let fallback = parameters.remove("fallback_application_name");
        parameters
            .entry("application_name")
            .or_insert(fallback.unwrap_or("mosec-gateway".into()));
        let [mode, authorities, file] = ["sslmode", "sslrootcert", "passfile"].map(|name| {
            Some(
                percent_decode_str(&parameters.remove(name)?)
                    .decode_utf8_lossy()
                    .into_owned(),
            )
        });
        let (mode, mut trust) = choose_tls(mode.as_deref(), authorities.as_deref())?;
        let mut hosts = split_by_host(parameters)?;
        for host in &mut hosts {
            host.ssl_mode(mode)
                .target_session_attrs(TargetSessionAttrs::ReadWrite);
        }
        if trust == Trust::Any && hosts[0].get_channel_binding() == ChannelBinding::Require {
            trust = Trust::AnyWithKey;
        }
        let file = file.or_else(|| variable("PGPASSFILE")).map(PathBuf::from);
        let password_file = file.or_else(|| Some(std::env::home_dir()?.join(".pgpass")));
        Ok(Self {
            hosts,
            trust,
            password_file,
            ignored,
        })
    }

    /// Returns the hosts in the order in which to try them, and the reason if one has no password. It blocks and reads
    /// the file each time, because passwords can be short-lived tokens.
    pub(crate) fn with_passwords(&self) -> (Vec<Config>, Option<String>) {
        let mut hosts = self.hosts.clone();
        let mut advice = None;
        if let Some(file) = &self.password_file {
            for host in hosts.iter_mut().filter(|host| !has_password(host)) {
                match passwords::read(file, host) {
                    Ok(password) => _ = host.password(password),
                    Err(error) => {
                        advice = Some(format!(
                            "found no password in the URL, PGPASSWORD or {}: {error}",
                            file.display()
                        ));
                    }
                }
            }
        }
        if hosts[0].get_load_balance_hosts() == LoadBalanceHosts::Random {
            hosts.shuffle(&mut rand::rng());
        }
        (hosts, advice)
    }
}

fn has_password(config: &Config) -> bool {
    config.get_password().is_some_and(|password| !password.is_empty())
}

/// Returns all parts of a URL as parameters.
fn read_parameters(rest: &str) -> Result<Parameters<'_>, String> {
    let (base, query) = rest.split_once('?').unwrap_or((rest, ""));
    if query.contains('@') {
        return Err("write `?` in the password as %3F, and `@` in parameters as %40".into());
    }
    let mut parameters = read_base(base)?;
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter
            .split_once('=')
            .ok_or("write each parameter as NAME=VALUE")?
        {
            (name @ ("host" | "hostaddr" | "port"), list) => append(&mut parameters, name, list),
            ("ssl", "true") | ("requiressl", "1") => {
                _ = parameters.entry("sslmode").or_insert("require".into())
            }
            ("keepalives_count", "0") => {}
            ("keepalives_count", count) => _ = parameters.insert("keepalives_retries", count.into()),
            ("target_session_attrs", "any" | "primary" | "read-write") => {}
            ("target_session_attrs", _) => {
                return Err(
                    "jobs need a server that takes writes: set `target_session_attrs` to primary".into(),
                );
            }
            ("sslcert" | "sslkey" | "sslpassword", _) => {
                return Err("client certificates are not supported: remove `sslcert` and `sslkey`, and use a password".into());
            }
            // Hosted services add the first two for other drivers. The others ask for nothing that a connection lacks.
            ("pgbouncer" | "supa" | "client_encoding" | "sslcompression" | "krbsrvname" | "gsslib", _)
            | ("gssencmode", "disable" | "prefer")
            | ("sslcertmode", "disable" | "allow")
            | ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2")
            | ("ssl_max_protocol_version", "TLSv1.3")
            | ("requiressl" | "gssdelegation", "0")
            | ("sslsni", "1") => {}
            (name, value) => _ = parameters.insert(name, value.into()),
        }
    }
    Ok(parameters)
}

fn read_base(base: &str) -> Result<Parameters<'static>, String> {
    // The driver would take the part of a password after `@` for the host.
    let config = parse(&base.replacen('@', "%40", base.matches('@').count().saturating_sub(1)))?;
    let mut parameters = Parameters::new();
    for (host, port) in config.get_hosts().iter().zip(config.get_ports()) {
        let name = match host {
            Host::Tcp(name) => name.as_bytes(),
            Host::Unix(directory) => directory.as_os_str().as_encoded_bytes(),
        };
        append(&mut parameters, "host", &encode(name));
        append(&mut parameters, "port", &port.to_string());
    }
    for (name, value) in [
        ("user", config.get_user().map(str::as_bytes)),
        ("password", config.get_password()),
        ("dbname", config.get_dbname().map(str::as_bytes)),
    ] {
        parameters.extend(value.map(|value| (name, encode(value))));
    }
    Ok(parameters)
}

/// Returns the variables that do not apply only because the URL has a host.
fn add_variables(
    parameters: &mut Parameters<'_>,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Vec<&'static str> {
    let lacks = |parameters: &Parameters<'_>, name: &str| parameters.get(name).is_none_or(String::is_empty);
    let has_host = !lacks(parameters, "host") || !lacks(parameters, "hostaddr");
    let mut ignored = Vec::new();
    for (source, name) in VARIABLES.into_iter().chain([("PGPASSWORD", "password")]) {
        match variable(source).filter(|_| lacks(parameters, name)) {
            Some(_) if has_host && name != "password" => ignored.push(source),
            Some(value) => _ = parameters.insert(name, encode(value.as_bytes())),
            None => {}
        }
    }
    ignored
}

fn split_by_host(mut parameters: Parameters<'_>) -> Result<Vec<Config>, String> {
    let [mut names, addresses, ports] = ["host", "hostaddr", "port"].map(|name| {
        let list = parameters.remove(name).filter(|list| !list.is_empty());
        let list = list.map(|list| list.replace("%2C", ",").replace("%2c", ","));
        Vec::from_iter(list.iter().flat_map(|list| list.split(',')).map(String::from))
    });
    if names.is_empty() {
        names.clone_from(&addresses);
    }
    let count = names.len();
    if count == 0 {
        return Err(
            "the URL has no host: write postgresql://USER:PASSWORD@HOST/DATABASE, or set PGHOST".into(),
        );
    }
    if ![0, count].contains(&addresses.len()) || (2..count).contains(&ports.len()) {
        return Err(format!(
            "`hostaddr` and `port` need a value for each of the {count} hosts"
        ));
    }
    // The parameter `port` replaces the ports in front of the path.
    let ports = &ports[if ports.len() > count { count } else { 0 }..];
    // As a parameter, the driver accepts only UTF-8.
    let password = parameters.remove("password");
    let mut hosts = Vec::new();
    for (index, name) in names.into_iter().enumerate() {
        let port = ports.get(index).or(ports.first()).cloned().unwrap_or_default();
        parameters.extend([("host", name), ("port", port)]);
        parameters.extend(addresses.get(index).map(|address| ("hostaddr", address.clone())));
        let query = Vec::from_iter(parameters.iter().map(|(name, value)| format!("{name}={value}")));
        let mut host = parse(&format!("?{}", query.join("&")))?;
        if let Some(password) = &password {
            host.password(Vec::from_iter(percent_decode_str(password)));
        }
        if count > 1 && host.get_connect_timeout().is_none() {
            // Leaves time for the next address.
            host.connect_timeout(Duration::from_secs(2));
        }
        hosts.push(host);
    }
    Ok(hosts)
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

fn append<'a>(parameters: &mut Parameters<'a>, name: &'a str, value: &str) {
    parameters
        .entry(name)
        .and_modify(|list| list.push(','))
        .or_default()
        .push_str(value);
}

fn encode(value: &[u8]) -> String {
    percent_encode(value, NON_ALPHANUMERIC).to_string()
}

fn parse(rest: &str) -> Result<Config, String> {
    let parsed = format!("postgresql://{rest}").parse::<Config>();
    parsed.map_err(|error| error.source().unwrap_or(&error).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variable(name: &str) -> Option<String> {
        let all = "PGHOST=x,/y PGPORT=7 PGUSER=you PGDATABASE=other PGPASSWORD=a&%41 PGSSLMODE=require PGOPTIONS=-e";
        all.split(' ')
            .find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.into()))
    }

    /// `expected` has the keywords of libpq for each host.
    fn check(rest: &str, common: &str, expected: &[&str]) {
        let expected = expected.iter().map(|own| {
            let text =
                format!("application_name=mosec-gateway target_session_attrs=read-write {common} {own}");
            text.parse::<Config>().unwrap()
        });
        assert_eq!(
            Servers::parse(rest, &variable).unwrap().hosts,
            Vec::from_iter(expected),
            "{rest}"
        );
    }

    #[test]
    fn a_url_with_a_host_takes_only_a_missing_password_from_variables() {
        check("db", "password=a&%41", &["host=db port=5432"]);
        check("/?host=/run", "password=a&%41", &["host=/run port=5432"]);
        check(
            "me:b@[::1]:1/a?dbname=c",
            "user=me password=b dbname=c",
            &["host=::1 port=1"],
        );
        assert_eq!(
            Servers::parse("me@db/a", &variable).unwrap().ignored,
            ["PGOPTIONS", "PGSSLMODE"]
        );
    }

    #[test]
    fn variables_complete_a_url_without_a_host() {
        let common = "port=7 user=you dbname=a password=a&%41 sslmode=require options=-e connect_timeout=2";
        check("/a", common, &["host=x", "host=/y"]);
    }

    #[test]
    fn reads_the_parameters_of_libpq() {
        let rest = "db?port=1&target_session_attrs=primary&keepalives_count=3&gssencmode=prefer&sslsni=1";
        check(rest, "password=a&%41", &["host=db port=1 keepalives_retries=3"]);
        for rest in [
            "a:1,b:2",
            "?host=a,b&port=1%2C2",
            "a:1?host=b&port=2",
            "a,b?port=1,2",
        ] {
            check(
                rest,
                "password=a&%41 connect_timeout=2",
                &["host=a port=1", "host=b port=2"],
            );
        }
        for rest in [
            "",
            "a,b?hostaddr=::1",
            "a?target_session_attrs=standby",
            "a?gssencmode=require",
            "a?sslcrl=b",
        ] {
            assert!(Servers::parse(rest, &|_| None).is_err(), "{rest}");
        }
    }
}
