//! `mosectl login`: exchanges a token for a user's identity.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Context as _;
use mosec_api::{ClientConfig, ControlClient, JoinError, JoinTarget};
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::Output;
use mosec_cli::terminal;
use mosec_cli::terminal::Progress;
use mosec_tls::{Identity, LiveIdentity, Role};

use crate::connect::context::{ContextDir, ContextState};
use crate::connect::login::{Login, LoginDir, join_failure, join_with_progress};
use crate::connect::{ControlPlaneAddresses, pki};
use crate::report::identities;

/// Roles of users. Tokens for other roles are for processes.
const USER_ROLES: &[Role] = &[Role::Admin, Role::Deployer, Role::Viewer];

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl login --token mosec1_... --control-plane 10.0.0.1:7400,10.0.0.2:7400
  mosectl login --renew                    before the certificate expires")]
pub struct Args {
    /// Join token that an admin created with `mosectl token create`, or @FILE to read it from a file.
    #[arg(
        long,
        env = "MOSEC_JOIN_TOKEN",
        hide_env_values = true,
        required_unless_present = "renew"
    )]
    token: Option<String>,
    #[command(flatten)]
    addresses: ControlPlaneAddresses,
    /// Name in the audit log [default: the name in the token, or the user name].
    #[arg(long)]
    name: Option<String>,
    /// Directory for the identity [default: one that other mosectl commands of this user find automatically].
    #[arg(long, env = "MOSEC_IDENTITY", value_name = "DIR")]
    identity: Option<PathBuf>,
    /// Overwrite the files in that directory even if they are not an identity with this role and name.
    #[arg(long)]
    replace: bool,
    /// Renew the existing identity.
    #[arg(long, conflicts_with_all = ["token", "replace"])]
    renew: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
}

pub(crate) async fn run(args: Args) -> Result {
    let login_dir = LoginDir::for_current_user();
    let dir = match (&args.identity, &login_dir) {
        (Some(dir), _) => dir.clone(),
        (None, Some(login_dir)) => login_dir.identity_dir(),
        (None, None) => {
            return Err(Failure::usage("there is no home directory for the identity")
                .hint("choose a directory with --identity"));
        }
    };
    let last_login = match &login_dir {
        Some(login_dir) if args.addresses.control_plane.is_empty() => login_dir.load()?,
        _ => None,
    };
    let control_plane = last_login.map_or(args.addresses.control_plane, |login| login.control_plane);
    if control_plane.is_empty() {
        return Err(Failure::usage(
            "--control-plane is missing: set it to the addresses of the cluster's members",
        ));
    }
    let identity = match &args.token {
        None => renew(&dir, &control_plane).await?,
        Some(token) => {
            // Store the new identity in a separate directory, so that the existing one stays valid until the new one is
            // complete.
            let user_name = std::env::var("USER").ok();
            let new_dir = std::path::absolute(&dir)?;
            let name = new_dir.file_name().unwrap_or_default().to_string_lossy();
            let new_dir = new_dir.with_file_name(format!(".{name}.joining"));
            let target = JoinTarget {
                dir: &new_dir,
                control_plane: &control_plane,
                roles: USER_ROLES,
                name: args.name.as_deref(),
                fallback_name: user_name.as_deref(),
            };
            let new_dir_existed = new_dir.exists();
            let identity = join_with_progress(&target, token).await.map_err(|error| {
                // Delete the key if the token was rejected. Keep it after a temporary failure, because a token that
                // has been used accepts the same key again.
                let is_temporary =
                    matches!(error, JoinError::Unavailable { .. } | JoinError::NotIssued { .. });
                if !new_dir_existed && !is_temporary {
                    std::fs::remove_dir_all(&new_dir).ok();
                }
                token_failure(error, token)
            })?;
            if !args.replace
                && let Err(failure) = pki::check_replaceable(&dir, &identity)
            {
                // The token is used up, so keep its identity in a directory that later logins do not use.
                let peer = identity.peer();
                let mut other_dir = dir.with_file_name(format!("identity.{}-{}", peer.role, peer.name));
                while pki::check_replaceable(&other_dir, &identity).is_err() {
                    other_dir.as_mut_os_string().push(".new");
                }
                pki::save_identity(&other_dir, &identity)?;
                std::fs::remove_dir_all(&new_dir)
                    .with_context(|| format!("cannot remove {}", new_dir.display()))?;
                let (other_dir, addresses) = (other_dir.display(), control_plane.join(","));
                return Err(failure.hint(format!(
                    "the new identity of {peer} is in {other_dir}: use it with --control-plane {addresses} --identity {other_dir}, or log in \
                     with --replace to replace the existing identity"
                )));
            }
            pki::save_identity(&dir, &identity)?;
            std::fs::remove_dir_all(&new_dir)
                .with_context(|| format!("cannot remove {}", new_dir.display()))?;
            identity
        }
    };
    if let (None, Some(login_dir)) = (&args.identity, &login_dir) {
        let login = Login { control_plane };
        login_dir.save(&login)?;
        warn_if_overridden(&login, &dir);
    }
    if let Err(problem) = identity.validity().check(SystemTime::now()) {
        terminal::print_to_stderr(&format!(
            "warning: the new certificate {problem}\n  \
             hint: correct the clock of this computer, or correct those of the members and log in with a new token\n"
        ));
    }
    let peer = identity.peer();
    let text = format!("logged in as {peer}; the identity is in {}\n", dir.display());
    args.output.print(&identities::stored(&identity, &dir), &text)
}

/// Also warns after a login to the cluster of `mosectl up` itself, because commands then have another role.
fn warn_if_overridden(login: &Login, dir: &Path) {
    if let Ok(ContextState::Running(up)) = ContextDir::for_current_user().find() {
        terminal::print_to_stderr(&format!(
            "warning: while `mosectl up` (process {}) is running, commands use its cluster and identity, and not this login\n  \
             hint: stop it, or add --control-plane {} --identity {}\n",
            up.pid,
            login.control_plane.join(","),
            dir.display()
        ));
    }
}

/// Converts an error from exchanging a token for an identity. Adds a hint if the token is the name of a file.
fn token_failure(error: JoinError, token: &str) -> Failure {
    let is_file = !token.starts_with('@') && Path::new(token).is_file();
    let failure = join_failure(error);
    match is_file {
        true => failure.hint(format!(
            "{token} is a file: use --token @{token} to read the token from it"
        )),
        false => failure,
    }
}

async fn renew(dir: &Path, control_plane: &[String]) -> Result<Identity> {
    let identity = Identity::load(dir)
        .with_context(|| format!("cannot load the identity in {}", dir.display()))
        .map_err(|error| Failure::from(error).hint("log in with --token"))?;
    let live = LiveIdentity::from(identity);
    let client = ControlClient::new(ClientConfig::live(control_plane.to_vec(), Some(live.clone())))?;
    let mut progress = Progress::new();
    progress.show(&format!(
        "requesting a certificate from {}",
        control_plane.join(", ")
    ));
    client.renew_now(&live, dir).await?;
    Ok((*live.current()).clone())
}
