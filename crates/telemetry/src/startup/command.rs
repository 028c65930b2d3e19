//! Startup of a command: parses arguments, sets up logging and returns the exit code.

use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::{fmt, io};

use clap::{Arg, ArgAction, Command, Parser};
use mosec_types::units::parse_bool;
use tokio::runtime::{Builder, Runtime};

use crate::log::{LogFormat, init_logging};
use crate::startup::old_names::OldName;
use crate::startup::signals::survive_hangups;
use crate::startup::umask::keep_files_private;

/// Exit code for invalid settings. The units for systemd do not restart a daemon after it.
const INVALID_SETTINGS: u8 = 2;

/// Context of an error after which a service manager should not start the daemon again.
#[derive(Debug, Clone, Copy)]
pub struct NoRestart;

impl fmt::Display for NoRestart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a restart would not help")
    }
}

/// The parts of a command line that its derived parser does not contain.
#[derive(Debug, Clone, Copy)]
pub struct Program {
    /// The text of `--version`.
    pub version: &'static str,
    pub old_names: &'static [OldName],
}

impl Program {
    /// Parses the arguments of a command. The first one is the program's name.
    ///
    /// # Errors
    ///
    /// Returns the exit code if the arguments are invalid, or if they request the help or the version. The error, help
    /// or version has already been printed.
    pub fn parse_args<A: Parser>(self, args: impl IntoIterator<Item = OsString>) -> Result<A, u8> {
        self.try_parse(args).map_err(|error| {
            // Ignores the error if the standard output is closed.
            let _ = error.print();
            u8::try_from(error.exit_code()).unwrap_or(INVALID_SETTINGS)
        })
    }

    /// Like [`Program::parse_args`], but prints nothing.
    pub fn try_parse<A: Parser>(
        self,
        args: impl IntoIterator<Item: Into<OsString> + Clone>,
    ) -> Result<A, clap::Error> {
        let command = with_shared_grammar(A::command().version(self.version));
        let mut command = self
            .old_names
            .iter()
            .fold(command, |command, name| name.add_to(command));
        let mut matches = command.try_get_matches_from_mut(args)?;
        A::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
    }

    /// Runs a daemon with these arguments and returns its exit code. The first argument is the program's name.
    ///
    /// If `run` returns an error, it is logged with the message `failure`.
    pub fn run_daemon<A: Parser>(
        self,
        args: impl IntoIterator<Item = OsString>,
        log_level: impl FnOnce(&A) -> &str,
        failure: &str,
        run: impl FnOnce(A) -> anyhow::Result<()>,
    ) -> u8 {
        let args = match self.parse_args::<A>(args) {
            Ok(args) => args,
            Err(code) => return code,
        };
        keep_files_private();
        init_logging(log_level(&args), LogFormat::default());
        if mosec_os::is_portable() {
            super::open_files::raise_open_file_limit();
        }
        if let Err(error) = survive_hangups() {
            tracing::warn!(%error, "cannot handle SIGHUP");
        }
        match run(args) {
            Ok(()) => 0,
            Err(error) => {
                tracing::error!(error = format!("{error:#}"), "{failure}");
                if error.is::<NoRestart>() {
                    INVALID_SETTINGS
                } else {
                    1
                }
            }
        }
    }
}

/// Accepts choices in any case, and each form of `true` and `false` in the variables of switches.
fn with_shared_grammar(command: Command) -> Command {
    let extend = |arg: Arg| match arg.get_action() {
        ArgAction::SetTrue => arg.value_parser(parse_bool),
        ArgAction::Set => arg.ignore_case(true),
        _ => arg,
    };
    command.mut_args(extend).mut_subcommands(with_shared_grammar)
}

/// Creates the runtime of a gateway or an agent.
///
/// One thread needs the least CPU time for each request: tasks do not wake other threads, and the frames of several requests
/// share a packet.
pub fn create_runtime(threads: NonZeroUsize) -> io::Result<Runtime> {
    let mut builder = match threads.get() {
        1 => Builder::new_current_thread(),
        threads => {
            let mut builder = Builder::new_multi_thread();
            builder.worker_threads(threads);
            builder
        }
    };
    mosec_tasks::build_runtime(&mut builder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Parser)]
    struct Args {
        #[arg(long)]
        fail: bool,
        #[arg(long, value_enum)]
        color: Option<clap::ColorChoice>,
    }

    const PROGRAM: Program = Program {
        version: "1.2.3 (abc)",
        old_names: &[OldName::flag("crash", "fail")],
    };

    fn exit_code(line: &str) -> u8 {
        let args = line.split_whitespace().map(OsString::from);
        PROGRAM.run_daemon(
            args,
            |_: &Args| "error",
            "the daemon failed",
            |args: Args| {
                anyhow::ensure!(!args.fail, "--fail was set");
                Ok(())
            },
        )
    }

    #[test]
    fn failures_and_invalid_arguments_have_different_exit_codes() {
        for (line, expected) in [("x", 0), ("x --fail", 1), ("x --other", 2), ("x --help", 0)] {
            assert_eq!(exit_code(line), expected, "{line}");
        }
    }

    #[test]
    fn old_flags_work_but_are_not_shown() {
        assert_eq!(exit_code("x --crash"), 1);
        let printed = |flag| PROGRAM.try_parse::<Args>(["x", flag]).err().unwrap().to_string();
        assert!(printed("--help").contains("--fail") && !printed("--help").contains("crash"));
        assert!(printed("--version").ends_with(" 1.2.3 (abc)\n"));
    }

    #[test]
    fn choices_have_any_case() {
        let args: Args = PROGRAM.try_parse(["x", "--color", "Never"]).unwrap();
        assert_eq!(args.color, Some(clap::ColorChoice::Never));
    }
}
