//! `mosectl completions`: prints a completion script for a shell.

use clap::CommandFactory;
use clap_complete::Shell;
use mosec_cli::failure::Result;
use mosec_cli::terminal;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl completions bash > ~/.local/share/bash-completion/completions/mosectl
  mosectl completions zsh > ~/.zfunc/_mosectl
  mosectl completions fish > ~/.config/fish/completions/mosectl.fish")]
pub(crate) struct Args {
    /// Shell that runs the script.
    shell: Shell,
}

pub(crate) fn run<C: CommandFactory>(args: &Args) -> Result {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut C::command(), "mosectl", &mut script);
    Ok(terminal::print(&String::from_utf8_lossy(&script))?)
}
