//! `mosectl restore`: restores a member's data directory from a backup.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use mosec_api::endpoint::parse_initial_member;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::format::format_time;
use mosec_cli::options::Output;
use mosec_cli::options::stdio::Input;
use mosec_cli::terminal;
use mosec_control_plane::backup::{self, RestoreError, RestoreOptions};
use mosec_tls::Identity;
use serde_json::json;

use crate::backup_report::{BackupReport, secrets_line};

const NO_IDENTITY_HINT: &str = "a backup has no certificates: see docs/guides/backup.md. For a local cluster, start and stop \
    `mosectl up --data-dir DIR` once, which creates new ones";

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Stop all members first. Run this command on the host of each member, with the same backup. Then start all members.

Examples:
  mosectl restore monday.backup --data-dir /var/lib/mosec --cluster-id prod --identity /etc/mosec/identity --member-id 1
  mosectl restore monday.backup --data-dir /var/lib/mosec --cluster-id prod --identity /etc/mosec/identity --member-id 1 --new-members --initial-members 1=10.0.0.1:7400,2=10.0.0.2:7400,3=10.0.0.3:7400")]
pub(crate) struct Args {
    /// Backup to restore, or `-` for standard input.
    file: PathBuf,
    /// Data directory of the member, which must be empty or not exist yet.
    #[arg(long, env = "MOSEC_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// Name of the cluster, which must be the one in the backup.
    #[arg(long, env = "MOSEC_CLUSTER_ID", value_name = "ID")]
    cluster_id: String,
    /// Number of this member, different for each host.
    #[arg(long, env = "MOSEC_MEMBER_ID", value_name = "N")]
    member_id: u64,
    /// All members, including this one, as 1=host:port,2=host:port,3=host:port. Use the same value for every member
    /// [default: the members in the backup].
    #[arg(long, env = "MOSEC_INITIAL_MEMBERS", value_delimiter = ',', value_parser = parse_initial_member, value_name = "N=HOST:PORT,..")]
    initial_members: Vec<(u64, String)>,
    /// Accept members in --initial-members that differ from those in the backup.
    #[arg(long, requires = "initial_members")]
    new_members: bool,
    /// How many times this backup has been restored, including this time. Use the same value for every member, so that
    /// revision numbers are not reused.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    attempt: u32,
    /// Directory with ca.pem, cert.pem and key.pem of a member or an admin, used to check that no member is running.
    #[arg(long, env = "MOSEC_IDENTITY", value_name = "DIR")]
    identity: Option<PathBuf>,
    /// Connect to the members in plain text.
    #[arg(long, env = "MOSEC_INSECURE", conflicts_with = "identity")]
    insecure: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(crate) async fn run(args: Args) -> Result {
    // Not required by the parser, because it would then reject `mosectl --identity DIR restore`.
    if args.identity.is_none() && !args.insecure {
        return Err(Failure::usage(
            "--identity is missing: use --insecure if the members use plain text",
        ));
    }
    let mut initial_members = BTreeMap::new();
    for (member, address) in args.initial_members {
        if initial_members.insert(member, address).is_some() {
            return Err(Failure::usage(format!(
                "--initial-members: expected each number once, found {member} twice"
            )));
        }
    }
    let identity = match &args.identity {
        Some(dir) => Some(
            Identity::load(dir)
                .with_context(|| format!("cannot load the identity in {}", dir.display()))
                .map_err(|error| Failure::from(error).hint(NO_IDENTITY_HINT))?,
        ),
        None => None,
    };
    let input = Input::open(args.file)?;
    let options = RestoreOptions {
        backup: input.path().to_owned(),
        data_dir: args.data_dir,
        cluster_id: args.cluster_id,
        member: args.member_id,
        initial_members,
        new_members: args.new_members,
        attempt: args.attempt,
    };
    let plan = run_blocking({
        let options = options.clone();
        move || options.check()
    })
    .await?;
    let last_log_id = plan.last_log_id;
    backup::ensure_members_stopped(&plan.members, &options.cluster_id, last_log_id, identity.as_ref())
        .await?;
    let dir = options.data_dir.clone();
    let contents = run_blocking(move || backup::restore(&options)).await?;
    super::backup::warn_of_missing_bundles(&contents);
    let (created, member) = (format_time(contents.header.taken_at_unix_ms), args.member_id);
    let text = format!(
        "restored member {member} in {} from the backup of {created}; numbers of new revisions are above {}\n",
        dir.display(),
        last_log_id.index
    );
    terminal::print_to_stderr(
        "identities, tokens and API keys that were revoked after the backup are valid again: revoke them again\n",
    );
    let backup = BackupReport::from(&contents);
    let report = json!({
        "member": member,
        "directory": dir.to_string_lossy(),
        "revisions_above": last_log_id.index,
        "backup": backup,
    });
    args.output.print(&report, &(text + &secrets_line(&backup)))
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RestoreError> + Send + 'static,
) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    let done = done.map_err(|panic| anyhow!("cannot restore the backup: {panic}"))?;
    done.map_err(|error| {
        let hint = match error {
            RestoreError::OtherMembers { .. } => {
                "omit --initial-members and MOSEC_INITIAL_MEMBERS (`env -u MOSEC_INITIAL_MEMBERS mosectl restore ...`) to use the members in the backup, or \
                 accept the new members with --new-members"
            }
            RestoreError::NoMembers => "list all members with --initial-members",
            error => return error.into(),
        };
        Failure::from(error).hint(hint)
    })
}
