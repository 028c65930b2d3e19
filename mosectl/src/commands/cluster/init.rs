//! `mosectl cluster init` and `join`: create the identities and settings that members need to start.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mosec_api::{ClientConfig, ControlClient, JoinTarget, parse_address, port_of};
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::Output;
use mosec_cli::terminal;
use mosec_files::text;
use mosec_tls::keyring::Keyring;
use mosec_tls::{ClusterCa, Role};
use mosec_types::NodeId;
use serde_json::json;

use super::systemd::{self, Host};
use super::{MemberAddress, MemberOptions, format_settings, path_to_string, write};
use crate::connect::ControlPlaneAddresses;
use crate::connect::login::{join_failure, join_with_progress};
use crate::old_names;

/// File name of a member's settings.
const SETTINGS_FILE: &str = "control-plane.env";
/// File name of the key that encrypts secrets.
const SECRETS_KEY_FILE: &str = "secrets.key";
/// Number of members that get the CA key. With two, the cluster can still issue certificates after one of them fails.
/// Other members do not get the key, because each additional copy can be stolen.
const MEMBERS_WITH_CA_KEY: usize = 2;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl cluster init --name prod --members 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 --dir prod --systemd")]
pub(super) struct Init {
    /// Name of the cluster.
    #[arg(long)]
    name: String,
    /// Addresses of the 1, 3 or 5 members, as host:port, separated by commas. Members are numbered in this order.
    #[arg(long, value_delimiter = ',', required = true)]
    members: Vec<String>,
    /// Directory to create, with a certificate authority, an admin identity and a directory for each member.
    #[arg(long)]
    dir: PathBuf,
    /// Name of the admin in the audit log.
    #[arg(long, default_value = "admin", value_parser = |text: &str| NodeId::new(text))]
    admin: NodeId,
    /// Directory on each member's host where you will install its files.
    #[arg(long, default_value = "/etc/mosec")]
    install_dir: PathBuf,
    /// Add an agent, a gateway, admin ports, systemd units and a script that installs them to each member's directory.
    #[arg(long, conflicts_with_all = ["install_dir", "data_dir"])]
    systemd: bool,
    #[command(flatten)]
    options: MemberOptions,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl cluster join --control-plane 10.0.0.1:7400 --token @control.token --address 10.0.0.4:7400")]
pub(super) struct Join {
    #[command(flatten)]
    existing: ControlPlaneAddresses,
    /// Join token from `mosectl token create --role control-plane`, or @FILE to read it from a file.
    #[arg(long, env = "MOSEC_JOIN_TOKEN", hide_env_values = true)]
    token: String,
    /// Address at which the other members reach this one, as host:port.
    #[arg(long, value_parser = parse_address)]
    address: String,
    /// Number of the member [default: the next free number].
    #[arg(long)]
    id: Option<u64>,
    /// Name in the member's certificate [default: the name in the token, or the host name].
    #[arg(long)]
    name: Option<String>,
    /// Directory for the member's identity and settings.
    #[arg(long, default_value = "/etc/mosec")]
    dir: PathBuf,
    #[command(flatten)]
    options: MemberOptions,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn init(args: &Init) -> Result {
    if ![1, 3, 5].contains(&args.members.len()) {
        let found = args.members.len();
        return Err(
            Failure::usage(format!("--members: expected 1, 3 or 5, found {found}"))
                .hint("use an odd number, because 4 members tolerate no more failures than 3"),
        );
    }
    if let Some(duplicate) =
        (1..args.members.len()).find(|&index| args.members[..index].contains(&args.members[index]))
    {
        return Err(Failure::usage(format!(
            "--members: {} is listed twice",
            args.members[duplicate]
        )));
    }
    if !(1..=64).contains(&args.name.len()) || format_settings(&[("--name", args.name.clone())]).is_err() {
        return Err(Failure::usage(format!(
            "--name: expected 1 to 64 bytes without spaces or special characters of a shell, found {:?}",
            args.name
        )));
    }
    let ports = args.members.iter().map(|address| port_of(address));
    let ports: Result<Vec<_>, _> = ports.collect();
    let ports = ports.map_err(|problem| Failure::usage(format!("--members: {problem}")))?;
    let has_entries = args
        .dir
        .read_dir()
        .is_ok_and(|mut entries| entries.next().is_some());
    if has_entries {
        return Err(Failure::usage(format!(
            "--dir: {} is not empty: choose another directory",
            args.dir.display()
        )));
    }
    let peers: Vec<_> = (1..)
        .zip(&args.members)
        .map(|(id, address)| {
            MemberAddress {
                id,
                address: address.clone(),
            }
            .to_string()
        })
        .collect();
    // Check everything before writing the first file, so that the command can be repeated with the same directory.
    let (data_dir, install_dir) = (absolute(&args.options.data_dir)?, absolute(&args.install_dir)?);
    // Members reject a key in their data directory.
    let has_secrets_key = !install_dir.starts_with(&data_dir);
    let mut texts = Vec::new();
    for (index, port) in ports.into_iter().enumerate() {
        let mut lines = vec![
            ("MOSEC_CLUSTER_ID", args.name.clone()),
            ("MOSEC_MEMBER_ID", (index + 1).to_string()),
            ("MOSEC_LISTEN", args.options.listen_on(port)),
            ("MOSEC_INITIAL_MEMBERS", peers.join(",")),
            ("MOSEC_DATA_DIR", path_to_string(&data_dir)?),
            ("MOSEC_IDENTITY", path_to_string(&install_dir.join("identity"))?),
        ];
        if index < MEMBERS_WITH_CA_KEY {
            lines.push(("MOSEC_CA_DIR", path_to_string(&install_dir.join("ca"))?));
        }
        if has_secrets_key {
            lines.push((
                "MOSEC_SECRETS_KEY",
                path_to_string(&install_dir.join(SECRETS_KEY_FILE))?,
            ));
        }
        if args.systemd {
            lines.push(("MOSEC_ADMIN", args.options.listen_on(systemd::MEMBER_ADMIN_PORT)));
        }
        texts.push(format_settings(&lines)?);
    }
    let hosts = match args.systemd {
        true => systemd::hosts(&args.members, args.options.listen)?,
        false => Vec::new(),
    };
    let ca = ClusterCa::create()?;
    ca.save(&args.dir.join("ca"))?;
    let key_file = args.dir.join(SECRETS_KEY_FILE);
    Keyring::create(&key_file)?;
    let key = text::read(&key_file).with_context(|| format!("cannot read {}", key_file.display()))?;
    if !has_secrets_key {
        terminal::print_to_stderr(&format!(
            "warning: --install-dir is inside --data-dir, so the members get no secrets key: to use secrets, copy {} to \
             another directory of each host, and set MOSEC_SECRETS_KEY\n",
            key_file.display()
        ));
    }
    ca.issue(Role::Admin, args.admin.as_str())?
        .save(&args.dir.join("admin"))?;
    for (index, text) in texts.iter().enumerate() {
        let id = index + 1;
        let dir = args.dir.join(format!("control-{id}"));
        ca.issue(Role::ControlPlane, &format!("control-{id}"))?
            .save(&dir.join("identity"))?;
        if index < MEMBERS_WITH_CA_KEY {
            ca.save(&dir.join("ca"))?;
        }
        if has_secrets_key {
            write(&dir.join(SECRETS_KEY_FILE), &key)?;
        }
        write(&dir.join(SETTINGS_FILE), text)?;
        if let Some(host) = hosts.get(index) {
            host.save(&dir, id, &ca)?;
        }
    }
    let path = |name: &str| args.dir.join(name).display().to_string();
    let member = |(id, address): (u64, &String)| json!({"member": id, "address": address, "directory": path(&format!("control-{id}"))});
    let report = json!({
        "cluster": args.name,
        "members": Vec::from_iter((1..).zip(&args.members).map(member)),
        "admin": path("admin"),
        "ca": path("ca"),
        "secrets_key": path(SECRETS_KEY_FILE),
    });
    args.output.print(&report, &next_steps(args, &hosts))
}

/// Returns the message that lists the next steps for the user.
fn next_steps(args: &Init, hosts: &[Host]) -> String {
    let (dir, install) = (args.dir.display(), args.install_dir.display());
    let mut text = format!(
        "created identities and settings for the members of {}\n",
        args.name
    );
    if args.systemd {
        text += &systemd::install_commands(hosts, &args.dir);
    } else {
        for (id, address) in (1..).zip(&args.members) {
            text += &format!("  copy {dir}/control-{id} to {install} on the host of {address}\n");
        }
        text += &format!(
            "start each member with the settings in {install}/{SETTINGS_FILE}:\n  \
             set -a; . {install}/{SETTINGS_FILE}; exec mosec-control-plane\n"
        );
    }
    text += &format!(
        "{dir}/ca contains the key of the certificate authority: keep an offline copy\n\
         {dir}/{SECRETS_KEY_FILE} decrypts the secrets, also in backups: keep an offline copy\n\
         then run here:\n  \
         export MOSEC_CONTROL_PLANE={} MOSEC_IDENTITY={}\n  \
         mosectl cluster status\n",
        args.members.join(","),
        terminal::quote_for_shell(&format!("{dir}/admin"))
    );
    text
}

pub(super) async fn join(args: Join) -> Result {
    // The parser does not require `--control-plane`. Otherwise, it would reject commands with the option before the
    // subcommand, as in `mosectl --control-plane HOST:PORT cluster join`.
    if args.existing.control_plane.is_empty() {
        return Err(Failure::usage(
            "--control-plane is missing: set it to the addresses of the cluster's members",
        ));
    }
    let (dir, data_dir) = (absolute(&args.dir)?, absolute(&args.options.data_dir)?);
    let path = dir.join(SETTINGS_FILE);
    ensure_not_joined(&path)?;
    let identity_dir = dir.join("identity");
    let host = mosec_os::host::short_name();
    let target = JoinTarget {
        dir: &identity_dir,
        control_plane: &args.existing.control_plane,
        roles: &[Role::ControlPlane],
        name: args.name.as_deref(),
        fallback_name: host.as_deref(),
    };
    let identity = join_with_progress(&target, &args.token)
        .await
        .map_err(join_failure)?;
    let peer = identity.peer().to_string();
    let client = ControlClient::new(ClientConfig::new(
        args.existing.control_plane.clone(),
        Some(identity),
    ))?;
    let cluster = client.members().await?;
    let id = args.id.unwrap_or(cluster.next);
    let seeds: Vec<_> = cluster
        .members
        .iter()
        .map(|member| member.address.clone())
        .collect();
    let port = port_of(&args.address).map_err(Failure::usage)?;
    let mut lines = vec![
        ("MOSEC_CLUSTER_ID", cluster.cluster_id.clone()),
        ("MOSEC_MEMBER_ID", id.to_string()),
        ("MOSEC_LISTEN", args.options.listen_on(port)),
        ("MOSEC_SEEDS", seeds.join(",")),
        ("MOSEC_DATA_DIR", path_to_string(&data_dir)?),
        ("MOSEC_IDENTITY", path_to_string(&identity_dir)?),
    ];
    let key_file = dir.join(SECRETS_KEY_FILE);
    let mut reports = cluster.members.iter().filter_map(|member| member.report.as_ref());
    if key_file.exists() {
        lines.push(("MOSEC_SECRETS_KEY", path_to_string(&key_file)?));
    } else if reports.any(|report| !report.secrets_keys.is_empty()) {
        terminal::print_to_stderr(&format!(
            "warning: the other members have a secrets key: copy their file to {0}, and add MOSEC_SECRETS_KEY={0} to the settings\n",
            key_file.display()
        ));
    }
    write(&path, &format_settings(&lines)?)?;
    let member = MemberAddress {
        id,
        address: args.address,
    };
    let text = format!(
        "joined {} as {peer}, member {id}\n\
         start it with the settings in {path}:\n  \
         set -a; . {path}; exec mosec-control-plane\n\
         then run as an admin, on any host:\n  \
         mosectl cluster add {member}\n",
        cluster.cluster_id,
        path = path.display(),
    );
    let report = json!({
        "cluster": cluster.cluster_id,
        "member": id,
        "address": member.address,
        "settings": path.to_string_lossy(),
    });
    args.output.print(&report, &text)
}

/// Returns an error if the settings file exists. It is not overwritten, because the user may have edited it.
fn ensure_not_joined(path: &Path) -> Result {
    let text = match text::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let mut settings = text.lines().filter_map(|line| line.split_once('='));
    let number = settings.find(|(name, _)| ["MOSEC_MEMBER_ID", old_names::MEMBER_ID_VARIABLE].contains(name));
    let error = anyhow::anyhow!(
        "{} already exists, with the settings of member {}",
        path.display(),
        number.map_or("?", |(_, number)| number)
    );
    Err(Failure::from(error).hint("delete it to join again"))
}

/// Returns an absolute path, because the settings are read in another working directory.
fn absolute(path: &Path) -> Result<PathBuf> {
    Ok(std::path::absolute(path).with_context(|| format!("cannot resolve the path {}", path.display()))?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Init,
    }

    #[test]
    fn invalid_arguments_write_no_files() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("prod");
        let run_init = |name: &str, more: &[&str]| {
            let line = ["init", "--members", "a:1", "--name", name, "--dir"];
            let line = line
                .into_iter()
                .chain([dir.to_str().unwrap()])
                .chain(more.iter().copied());
            init(&Line::try_parse_from(line).unwrap().args)
        };
        let long = "x".repeat(65);
        for bad in ["Prod X", "", long.as_str()] {
            let text = run_init(bad, &[]).unwrap_err().to_string();
            assert!(text.starts_with("--name: expected 1 to 64 bytes"), "{text}");
        }
        let text = run_init("prod", &["--data-dir", "/my data"])
            .unwrap_err()
            .to_string();
        assert!(text.starts_with("MOSEC_DATA_DIR: expected no spaces"), "{text}");
        let text = run_init("prod", &["--systemd", "--members", "b:1,a:2"])
            .unwrap_err()
            .to_string();
        assert!(text.starts_with("--members: a has two members"), "{text}");
        assert!(!dir.exists());
        run_init("prod", &["--data-dir", "data"]).unwrap();
        let path = dir.join("control-1").join(SETTINGS_FILE);
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.contains("MOSEC_DATA_DIR=/"), "{text}");
        let text = ensure_not_joined(&path).unwrap_err().to_string();
        assert!(
            text.contains("already exists, with the settings of member 1"),
            "{text}"
        );
    }
}
