//! `mosectl ca`: creates the cluster's certificate authority and issues identities.

use std::path::PathBuf;

use clap::Subcommand;
use mosec_types::units::parse_choice;
use mosec_wire::tls::{ClusterCa, Role, UnknownRole};

use crate::failure::{Failure, Result};
use crate::local::pki;
use crate::terminal;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a certificate authority. All processes trust its ca.pem; keep the signing key ca-key.pem secret.
    #[command(after_long_help = "\
Examples:
  mosectl ca init --dir ca")]
    Init {
        /// Directory for the certificate authority.
        #[arg(long)]
        dir: PathBuf,
    },
    /// Issue a certificate: write ca.pem, cert.pem and key.pem for one process or person.
    #[command(after_long_help = "\
Examples:
  mosectl ca issue --dir ca --role agent --name gpu-3 --out identities/gpu-3")]
    Issue {
        /// Directory of the certificate authority.
        #[arg(long)]
        dir: PathBuf,
        /// Role of the owner: gateway, agent or control-plane for a process; admin, deployer or viewer for a person.
        #[arg(long, value_parser = parse_role)]
        role: Role,
        /// Name of the owner, unique within its role. For an agent, use the name of its node.
        #[arg(long)]
        name: String,
        /// Directory to write to.
        #[arg(long)]
        out: PathBuf,
        /// Overwrite the files in that directory even if they are not an identity with this role and name.
        #[arg(long)]
        replace: bool,
    },
}

pub(super) fn parse_role(text: &str) -> Result<Role, UnknownRole> {
    parse_choice(text, &Role::ALL.map(|role| (role.name(), role))).or_else(|_| text.parse())
}

pub(crate) fn run(args: Args) -> Result {
    match args.action {
        Action::Init { dir } => {
            if ClusterCa::load(&dir).is_ok() {
                let message = anyhow::anyhow!("{} already contains a certificate authority", dir.display());
                return Err(Failure::from(message)
                    .hint("choose another --dir: a new certificate authority would cut off all processes that use this one"));
            }
            ClusterCa::create()?.save(&dir)?;
            terminal::print(&format!("created a certificate authority in {}\n", dir.display()))?;
        }
        Action::Issue {
            dir,
            role,
            name,
            out,
            replace,
        } => {
            let ca = ClusterCa::load(&dir).map_err(|error| {
                Failure::from(error).hint("create a certificate authority with `mosectl ca init`")
            })?;
            let identity = ca.issue(role, &name)?;
            if !replace {
                pki::check_replaceable(&out, &identity)
                    .map_err(|error| error.hint("choose another directory with --out, or use --replace"))?;
            }
            pki::save_identity(&out, &identity)?;
            terminal::print(&format!(
                "issued an identity for {} in {}\n",
                identity.peer(),
                out.display()
            ))?;
        }
    }
    Ok(())
}
