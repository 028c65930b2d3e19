//! `mosectl man`: writes man pages.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::CommandFactory;
use mosec_cli::failure::Result;
use mosec_cli::terminal;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl man --dir /usr/local/share/man/man1
  mosectl man --dir ~/.local/share/man/man1   for `man mosectl-deploy`")]
pub(crate) struct Args {
    /// Directory for the pages, one for each command. It is created if necessary.
    #[arg(long)]
    dir: PathBuf,
}

pub(crate) fn run<C: CommandFactory>(args: &Args) -> Result {
    let dir = args.dir.display();
    std::fs::create_dir_all(&args.dir).with_context(|| format!("cannot create the directory {dir}"))?;
    let command = C::command().disable_help_subcommand(true);
    clap_mangen::generate_to(command, &args.dir).with_context(|| format!("cannot write to {dir}"))?;
    Ok(terminal::print(&format!("wrote the man pages to {dir}\n"))?)
}
