//! The `mosec-control-plane` command: arguments, startup and exit code.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use clap::Parser;
use mosec_api::endpoint::parse_initial_member;
use mosec_api::{IdentitySource, JoinTarget, load_or_join, parse_address};
use mosec_os::port::Port;
use mosec_scheduler::reports::lease::LeaseTiming;
use mosec_scheduler::state::Formats;
use mosec_telemetry::{Admin, MetricsRegistry, NoRestart, Program, stop_on_signal};
use mosec_tls::keyring::Keyring;
use mosec_tls::{Identity, PeerIdentity, Role, parse_lifetime};
use mosec_types::NodeId;
use mosec_types::text::with_causes;
use mosec_types::units::{parse_mebibytes, parse_millis, parse_seconds};
use tokio_util::sync::CancellationToken;

use crate::access::cert_issuer::CertificateIssuer;
use crate::bundles::BundleLimits;
use crate::config::{Config, DEFAULT_HEALTHY_DEADLINE, RaftTiming, Security};
use crate::old_names;
use crate::server::ControlPlane;

/// Run a member of the control plane
#[derive(Debug, Parser)]
#[command(name = "mosec-control-plane", version)]
struct Args {
    /// Name of the cluster. Use the same on all members.
    #[arg(long, env = "MOSEC_CLUSTER_ID")]
    cluster_id: String,
    /// Number of this member.
    #[arg(long, env = "MOSEC_MEMBER_ID", default_value_t = 1)]
    member_id: u64,
    /// Members that bootstrap the cluster, including this one, such as 1=host:port,2=host:port,3=host:port. Use the
    /// same value on each member. A cluster with one member only needs this flag if the address differs from --listen.
    #[arg(long, env = "MOSEC_INITIAL_MEMBERS", value_delimiter = ',', value_parser = parse_initial_member)]
    initial_members: Vec<(u64, String)>,
    /// Members of an existing cluster, such as host:port,host:port. Use it instead of --initial-members for a new
    /// member, and add the member with `mosectl cluster add`.
    #[arg(long, env = "MOSEC_SEEDS", value_delimiter = ',', conflicts_with = "initial_members", value_parser = parse_address)]
    seeds: Vec<String>,
    /// Address to listen on for clients and other members.
    #[arg(long, env = "MOSEC_LISTEN", default_value = "0.0.0.0:7400")]
    listen: SocketAddr,
    /// Directory for the cluster state, the log and code bundles.
    #[arg(long, env = "MOSEC_DATA_DIR")]
    data_dir: PathBuf,
    /// Directory with the certificate of this member: ca.pem, cert.pem and key.pem.
    #[arg(long, env = "MOSEC_IDENTITY", required_unless_present = "insecure")]
    identity: Option<PathBuf>,
    /// Token to join the cluster with, or @FILE to read it from a file. Only used if the --identity
    /// directory has no certificate, or an expired one.
    #[arg(
        long,
        env = "MOSEC_JOIN_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN",
        requires = "identity"
    )]
    join_token: Option<String>,
    /// Name in the certificate of this member. Defaults to the name in the join token, or to control-N for member N.
    #[arg(long, env = "MOSEC_NAME")]
    name: Option<String>,
    /// Directory with the certificate authority of the cluster: ca.pem and ca-key.pem. This member then
    /// issues certificates, including its own if it has no valid one. Set it on two members, so that one can fail.
    #[arg(long, env = "MOSEC_CA_DIR", value_name = "DIR", requires = "identity")]
    ca_dir: Option<PathBuf>,
    /// Lifetime of the certificates that this member issues, such as 90d, 12h, 30m or 60s. Certificates are renewed
    /// when a third of their lifetime is left.
    #[arg(long, env = "MOSEC_CERT_TTL", default_value = "90d", value_parser = parse_lifetime)]
    cert_ttl: Duration,
    /// File with the key that encrypts secrets, from `mosectl secret keygen`. Use the same on all members, and keep it
    /// outside --data-dir. If it has several keys, the first one encrypts.
    #[arg(long, env = "MOSEC_SECRETS_KEY", value_name = "FILE")]
    secrets_key: Option<PathBuf>,
    /// Disable encryption and authentication. Anyone who can reach the port controls the cluster.
    #[arg(long, env = "MOSEC_INSECURE", conflicts_with = "identity")]
    insecure: bool,
    /// Address of the admin endpoint (/metrics, /healthz, /targets). Disabled by default.
    #[arg(long, env = "MOSEC_ADMIN")]
    admin: Option<SocketAddr>,
    /// Time that a revision may take to become healthy, in seconds or with a unit, unless the deployment sets another limit.
    #[arg(long, env = "MOSEC_HEALTHY_DEADLINE", value_name = "TIME", default_value = in_seconds(DEFAULT_HEALTHY_DEADLINE), value_parser = parse_seconds)]
    healthy_deadline: Duration,
    /// Time that an unreachable node stays suspect before its replicas move to other nodes, in seconds or with a unit.
    #[arg(long, env = "MOSEC_NODE_GRACE", value_name = "TIME", default_value = in_seconds(LeaseTiming::default().down_after), value_parser = parse_seconds)]
    node_grace: Duration,
    /// Maximum size of a code bundle, in MiB or with a unit.
    #[arg(long = "max-bundle-mib", env = "MOSEC_MAX_BUNDLE_MIB", value_name = "SIZE", default_value_t = BundleLimits::default().max_bytes >> 20, value_parser = parse_mebibytes)]
    max_bundle_bytes: u64,
    /// Time between Raft heartbeats, in milliseconds or with a unit. A failed leader is replaced after six to nine heartbeats.
    #[arg(long = "raft-heartbeat-ms", env = "MOSEC_RAFT_HEARTBEAT_MS", value_name = "TIME", default_value = "150", value_parser = parse_millis)]
    raft_heartbeat: Duration,
    /// Log level (debug, info, warning or error), or a filter such as `mosec=debug`.
    #[arg(long, env = "MOSEC_LOG_LEVEL", default_value = "info")]
    log_level: String,
}

fn in_seconds(time: Duration) -> String {
    time.as_secs().to_string()
}

impl Args {
    fn cert_issuer(&self) -> anyhow::Result<Option<CertificateIssuer>> {
        let Some(dir) = &self.ca_dir else {
            return Ok(None);
        };
        let issuer = CertificateIssuer::load(dir, self.cert_ttl).map(Some);
        issuer.with_context(|| format!("cannot load the certificate authority in {}", dir.display()))
    }

    fn identity_source(&self, dir: &Path) -> IdentitySource {
        IdentitySource {
            dir: dir.to_owned(),
            token: self.join_token.clone(),
            ca_dir: self.ca_dir.clone(),
        }
    }

    /// Returns this member's identity. Loads it from `dir` if possible. Otherwise, requests it from the local
    /// certificate authority, or joins with the token.
    async fn identity(
        &self,
        dir: &Path,
        cert_issuer: Option<&CertificateIssuer>,
    ) -> anyhow::Result<Identity> {
        let default = format!("control-{}", self.member_id);
        if let (Some(cert_issuer), false) = (cert_issuer, Identity::exists_in(dir)) {
            let peer = PeerIdentity {
                role: Role::ControlPlane,
                name: NodeId::new(self.name.as_ref().unwrap_or(&default))?,
            };
            let identity = cert_issuer.issue(&peer, SystemTime::now())?;
            identity.save(dir)?;
            return Ok(identity);
        }
        // The directory may be read-only, and the clock only behind.
        if let Err(error) = self.identity_source(dir).renew_offline(SystemTime::now()) {
            tracing::warn!(error = with_causes(&error), "cannot renew the certificate");
        }
        let others = self
            .initial_members
            .iter()
            .filter(|(id, _)| *id != self.member_id);
        let others = others.map(|(_, address)| address);
        let others: Vec<_> = others.chain(&self.seeds).cloned().collect();
        let target = JoinTarget {
            dir,
            control_plane: &others,
            roles: &[Role::ControlPlane],
            name: self.name.as_deref(),
            fallback_name: Some(&default),
        };
        Ok(load_or_join(&target, self.join_token.as_deref()).await?)
    }

    async fn config(&self) -> anyhow::Result<Config> {
        let mut initial_members = BTreeMap::new();
        for (id, address) in &self.initial_members {
            anyhow::ensure!(
                initial_members.insert(*id, address.clone()).is_none(),
                "--initial-members: member {id} is listed twice"
            );
        }
        let keyring = match &self.secrets_key {
            Some(file) => Keyring::load_for_member(file, Some(&self.data_dir))?,
            None => Keyring::default(),
        };
        let cert_issuer = self.cert_issuer()?;
        let security = match &self.identity {
            Some(dir) => Security::Tls(Box::new(self.identity(dir, cert_issuer.as_ref()).await?)),
            None => Security::Insecure,
        };
        let raft = RaftTiming {
            heartbeat: self.raft_heartbeat,
            ..RaftTiming::default()
        };
        Ok(Config {
            cluster_id: self.cluster_id.clone(),
            member: self.member_id,
            listen: self.listen,
            initial_members,
            seeds: self.seeds.clone(),
            data_dir: Some(self.data_dir.clone()),
            security,
            cert_issuer,
            identity_source: self.identity.as_deref().map(|dir| self.identity_source(dir)),
            keyring,
            raft,
            leases: LeaseTiming {
                down_after: self.node_grace,
                ..LeaseTiming::default()
            },
            has_only_local_agents: false,
            bundles: BundleLimits {
                max_bytes: self.max_bundle_bytes,
                ..BundleLimits::default()
            },
            admin: None,
            healthy_deadline: self.healthy_deadline,
            formats: Formats::BUILD,
        })
    }
}

/// Runs the command with these arguments, starting with the program name. Returns its exit code.
pub fn main(version: &'static str, args: Vec<OsString>) -> u8 {
    let program = Program {
        version,
        old_names: old_names::FLAGS,
    };
    program.run_daemon(
        args,
        |args: &Args| &args.log_level,
        "control-plane member failed",
        run,
    )
}

fn run(args: Args) -> anyhow::Result<()> {
    if args.insecure {
        tracing::warn!("encryption and authentication are disabled");
    }
    let runtime = mosec_tasks::build_runtime(&mut tokio::runtime::Builder::new_multi_thread())?;
    runtime.block_on(async {
        // Bind the port before joining. If the port is in use, the join token remains usable.
        let listen = args.listen;
        let port = Port::bind(listen).with_context(|| format!("cannot listen on {listen}"))?;
        let registry = MetricsRegistry::default();
        let admin = match args.admin {
            Some(address) => Some(
                Admin::bind(address, registry.clone())
                    .await
                    .context("cannot bind the admin address")?,
            ),
            None => None,
        };
        let config = Config {
            admin: admin.as_ref().map(Admin::local_addr).transpose()?,
            ..args.config().await?
        };
        let stop = stop_on_signal()?;
        let listener = port.listen();
        let listener = listener.with_context(|| format!("cannot listen on {listen}"))?;
        let control_plane = ControlPlane::build_on(listener, config, &registry).await?;
        tracing::info!(address = %control_plane.local_addr(), "control-plane member is running");
        serve(control_plane, admin, stop).await
    })
}

/// Runs the member together with its admin endpoint.
async fn serve(
    control_plane: ControlPlane,
    admin: Option<Admin>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let admin_stop = CancellationToken::new();
    let admin = admin.map(|admin| {
        let admin = admin.with_health(control_plane.health());
        mosec_tasks::spawn(
            admin
                .with_targets(control_plane.targets())
                .run(admin_stop.clone()),
        )
    });
    let result = control_plane.run(stop).await;
    admin_stop.cancel();
    if let Some(admin) = admin {
        admin.await?;
    }
    match result {
        // This is no failure, after which a service manager would start the member again.
        Err(removed @ crate::RunError::Removed(_)) => tracing::warn!("{removed}"),
        Err(copy @ crate::RunError::Copy { .. }) => return Err(copy).context(NoRestart),
        result => result?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Args, clap::Error> {
        Args::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn seeds_need_a_port() {
        let line = |seeds| format!("x --cluster-id c --data-dir /d --insecure --seeds {seeds}");
        assert_eq!(parse(&line("a:1,b:2")).unwrap().seeds, ["a:1", "b:2"]);
        let text = parse(&line("a:1,b")).unwrap_err().to_string();
        assert!(
            text.contains("expected host:port, such as 10.0.0.1:7400"),
            "{text}"
        );
    }

    #[tokio::test]
    async fn plain_text_requires_insecure_flag() {
        assert!(parse("x --cluster-id c --data-dir /d").is_err());
        assert!(parse("x --cluster-id c --data-dir /d --identity /i --insecure").is_err());
        let config = parse("x --cluster-id c --data-dir /d --insecure --listen 127.0.0.1:7400")
            .unwrap()
            .config()
            .await
            .unwrap();
        assert!(matches!(config.security, Security::Insecure));
        assert_eq!(config.validate(), Ok(()));
    }

    #[tokio::test]
    async fn initial_members_need_unique_numbers_and_valid_addresses() {
        let base = "x --cluster-id c --data-dir /d --insecure --member-id 2 --initial-members";
        let config = parse(&format!("{base} 1=a:1,2=b:1,3=[::1]:1"))
            .unwrap()
            .config()
            .await
            .unwrap();
        assert_eq!(config.initial_members[&3], "[::1]:1");
        assert_eq!(config.validate(), Ok(()));
        assert!(
            parse(&format!("{base} 1=a:1,1=b:1,3=c:1"))
                .unwrap()
                .config()
                .await
                .is_err()
        );
        assert!(parse(&format!("{base} a:1")).is_err());
        for bad in ["4=127.0.0.1", "4=:1", "4=a:0", "4=a:b", "x=a:1", "4"] {
            assert!(parse_initial_member(bad).is_err(), "{bad}");
        }
        let text = parse_initial_member("4=127.0.0.1").unwrap_err();
        assert_eq!(text, "expected host:port, found \"127.0.0.1\" after '4='");
    }

    #[test]
    fn limits_are_plain_numbers_or_have_a_unit() {
        for flags in [
            "--node-grace 120 --healthy-deadline 5400 --raft-heartbeat-ms 1000 --max-bundle-mib 1024",
            "--node-grace 2min --healthy-deadline 1h30m --raft-heartbeat-ms 1s --max-bundle-mib 1Gi",
        ] {
            let args = parse(&format!("x --cluster-id c --data-dir /d --insecure {flags}")).unwrap();
            let times = [args.node_grace, args.healthy_deadline, args.raft_heartbeat];
            assert_eq!(
                (times.map(|time| time.as_secs()), args.max_bundle_bytes),
                ([120, 5400, 1], 1 << 30)
            );
        }
        let args = parse("x --cluster-id c --data-dir /d --insecure").unwrap();
        assert_eq!(args.healthy_deadline, DEFAULT_HEALTHY_DEADLINE);
        assert_eq!(args.max_bundle_bytes, BundleLimits::default().max_bytes);
    }

    #[test]
    fn lifetimes_without_a_unit_or_below_the_minimum_are_rejected() {
        let days = |days: u64| Ok(Duration::from_secs(days * 24 * 60 * 60));
        assert_eq!(parse_lifetime("90d"), days(90));
        assert_eq!(parse_lifetime("48h"), days(2));
        assert_eq!(parse_lifetime("1w"), days(7));
        assert_eq!(parse_lifetime("5min"), Ok(Duration::from_secs(300)));
        for bad in ["", "d", "5", "60", "9s", "-1d", "5é"] {
            assert!(parse_lifetime(bad).is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn member_with_ca_key_issues_its_own_identity_once() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, identity_dir) = (dir.path().join("ca"), dir.path().join("home"));
        let line = format!(
            "x --cluster-id c --data-dir /d --member-id 1 --ca-dir {} --identity {}",
            ca.display(),
            identity_dir.display()
        );
        let error = parse(&line).unwrap().config().await.err().unwrap();
        assert!(
            format!("{error:#}").contains("cannot load the certificate authority"),
            "{error:#}"
        );
        mosec_tls::ClusterCa::create().unwrap().save(&ca).unwrap();
        let first = parse(&line).unwrap().config().await.unwrap();
        let identity = first.security.identity().unwrap().clone();
        assert_eq!(identity.peer().to_string(), "control-plane/control-1");
        let second = parse(&line).unwrap().config().await.unwrap();
        assert_eq!(second.security.identity(), Some(&identity));
        let without_ca_dir = format!(
            "x --cluster-id c --data-dir /d --identity {}",
            dir.path().join("n").display()
        );
        let error = parse(&without_ca_dir).unwrap().config().await.err().unwrap();
        assert!(
            error.to_string().ends_with("pass a join token to get one"),
            "{error:#}"
        );
    }
}
