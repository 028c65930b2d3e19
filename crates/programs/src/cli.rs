//! The `mosectl` command: parses arguments and returns the exit codes listed in `docs/reference/mosectl.md`.

use std::ffi::OsString;

use clap::{ColorChoice, CommandFactory as _, Parser, Subcommand};
use mosec_cli::failure::Result;
use mosec_cli::terminal;
use mosec_telemetry::Program;
use mosectl::cli::block_on;
use mosectl::connect::GlobalConnection;
use mosectl::usage;

use crate::commands::{backup, completions, man, restore, up};
use crate::old_names;

/// Run and manage a model-serving cluster.
#[derive(Debug, Parser)]
#[command(name = "mosectl", version)]
#[command(
    after_help = "Exit codes: 0 success, 1 failure, 2 usage error, 3 control plane unknown or unreachable, \
                  4 changes found by `plan --exit-code`, 5 failed lines of `batch`, 130 interrupted."
)]
struct Args {
    /// When to use colours. `auto` uses them on a terminal unless NO_COLOR is set.
    #[arg(long, global = true, value_enum, default_value_t, value_name = "WHEN")]
    color: ColorChoice,
    #[command(subcommand)]
    command: Command,
    // Must follow the subcommands, because it changes their help.
    #[command(flatten)]
    _connection: GlobalConnection,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a whole cluster in this process: control plane, gateway and agents.
    Up(up::Args),
    #[command(flatten)]
    Client(mosectl::cli::Command),
    /// Save the control plane's state and code to a file, or check a backup.
    Backup(backup::Args),
    /// Restore a member's data directory from a backup, while the control plane is stopped.
    Restore(restore::Args),
    /// Write man pages.
    Man(man::Args),
    /// Print a completion script for a shell.
    Completions(completions::Args),
}

/// Runs the command with these arguments, which include the program name, and returns the exit code.
pub fn main(version: &'static str, args: Vec<OsString>) -> u8 {
    let program = Program {
        version,
        old_names: old_names::FLAGS,
    };
    let args = old_names::with_current_command(args);
    let args: Args = match program.try_parse(&args) {
        Ok(args) => args,
        Err(mut error) => {
            let remedy = usage::remedy(&Args::command(), &args, &mut error);
            // Fails only if the output is closed.
            let _ = error.print();
            if let Some(remedy) = remedy {
                terminal::print_to_stderr(&format!("\n{remedy}\n"));
            }
            return u8::try_from(error.exit_code()).unwrap_or(2);
        }
    };
    terminal::set_colours(args.color);
    match run(args.command) {
        Ok(()) => 0,
        Err(failure) => failure.report(),
    }
}

fn run(command: Command) -> Result {
    let writes_keys_or_state = match &command {
        Command::Up(_) | Command::Backup(_) | Command::Restore(_) => true,
        Command::Client(command) => command.writes_keys(),
        Command::Man(_) | Command::Completions(_) => false,
    };
    if writes_keys_or_state {
        mosec_telemetry::keep_files_private();
    }
    // The default of macOS is too low even for the connections of a client.
    if mosec_os::is_portable() {
        mosec_telemetry::raise_open_file_limit();
    }
    match command {
        Command::Up(args) => up::run(args),
        Command::Client(command) => command.run(),
        Command::Backup(args) => block_on(backup::run(args)),
        Command::Restore(args) => block_on(restore::run(args)),
        Command::Man(args) => man::run::<Args>(&args),
        Command::Completions(args) => completions::run::<Args>(&args),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use mosec_cli::failure::Exit;

    use super::*;

    #[test]
    fn the_definitions_of_the_arguments_are_valid() {
        Args::command().debug_assert();
    }

    /// Collects all commands with their full names, such as `mosectl token create`.
    fn collect_commands(command: &clap::Command, path: &str, found: &mut Vec<(String, clap::Command)>) {
        for command in command.get_subcommands() {
            let path = format!("{path} {}", command.get_name());
            collect_commands(command, &path, found);
            found.push((path, command.clone()));
        }
    }

    fn all_commands() -> Vec<(String, clap::Command)> {
        let mut found = Vec::new();
        collect_commands(&Args::command(), "mosectl", &mut found);
        found
    }

    /// Returns the arguments in an example line, without quotes, pipes, redirections and the explanation after two spaces.
    fn example_args(line: &str) -> Vec<OsString> {
        let end = ["  ", " | ", " > "].iter().filter_map(|end| line.find(end)).min();
        let line = &line[..end.unwrap_or(line.len())];
        line.split(' ')
            .map(|word| word.trim_matches('\'').into())
            .collect()
    }

    #[test]
    fn each_command_has_help_and_valid_examples() {
        // These need no examples, because they take at most one obvious argument.
        let without_examples = [
            "mosectl schema",
            "mosectl token list",
            "mosectl token revoke",
            "mosectl whoami",
            "mosectl identity list",
        ];
        for (path, command) in all_commands() {
            assert!(command.get_about().is_some(), "{path}");
            // The possible values of `--output` describe it.
            for argument in command
                .get_arguments()
                .filter(|argument| argument.get_id() != "output")
            {
                assert!(argument.get_help().is_some(), "{path}: {}", argument.get_id());
            }
            let is_group = command.has_subcommands() && command.is_subcommand_required_set();
            let help = command
                .get_after_long_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            let examples: Vec<_> = help
                .lines()
                .filter_map(|line| line.strip_prefix("  mosectl "))
                .collect();
            assert_eq!(
                examples.is_empty(),
                is_group || without_examples.contains(&path.as_str()),
                "{path}: {help}"
            );
            for example in examples {
                let line = format!("mosectl {example}");
                assert!(line.starts_with(path.as_str()), "{path}: {line}");
                let parsed = Args::try_parse_from(example_args(&line));
                assert!(parsed.is_ok(), "{line}: {}", parsed.unwrap_err());
            }
        }
    }

    #[test]
    fn each_command_that_reports_something_has_json_output() {
        let exceptions = [
            ("mosectl up", "runs until it is stopped; `status` reports on it"),
            ("mosectl console", "runs until it is stopped"),
            ("mosectl manifest", "prints a file for `deploy`"),
            ("mosectl schema", "always prints JSON"),
            ("mosectl man", "only writes files"),
            ("mosectl completions", "prints a script for a shell"),
        ];
        let is_output = |argument: &clap::Arg| {
            let has_json = argument
                .get_possible_values()
                .iter()
                .any(|value| value.get_name() == "json");
            (argument.get_long(), argument.get_short()) == (Some("output"), Some('o')) && has_json
        };
        let without: Vec<_> = all_commands()
            .into_iter()
            .filter(|(_, command)| !command.is_subcommand_required_set())
            .filter(|(_, command)| !command.get_arguments().any(is_output))
            .map(|(path, _)| path)
            .collect();
        assert_eq!(without, exceptions.map(|(path, _reason)| path));
    }

    #[test]
    fn the_help_lists_each_exit_code() {
        let help = Args::command().get_after_help().unwrap().to_string();
        for exit in [Exit::Failed, Exit::Usage, Exit::Unreachable, Exit::Changes] {
            assert!(help.contains(&format!(", {} ", exit as u8)), "{exit:?}: {help}");
        }
    }

    #[test]
    fn connection_options_are_accepted_before_the_command() {
        let identity = |before: &str, after: &str| {
            let line = format!("mosectl {before} {after}");
            let mut matches = Args::command()
                .try_get_matches_from(line.split_whitespace())
                .map_err(|error| error.to_string())?;
            while let Some((_, command)) = matches.remove_subcommand() {
                matches = command;
            }
            Ok::<_, String>(matches.get_one::<PathBuf>("identity").cloned())
        };
        let [x, y] = ["/x", "/y"].map(|dir| Some(PathBuf::from(dir)));
        for (before, after, expected) in [
            ("--identity /x", "status", &x),
            ("--identity /x", "cluster status", &x),
            ("", "cluster --identity /x status", &x),
            ("--identity /x", "status --identity /y", &y),
            ("--identity /x", "up", &x),
        ] {
            assert_eq!(identity(before, after).as_ref(), Ok(expected), "{before} {after}");
        }
        let join = "mosectl --control-plane a:1 cluster join --token t --address b:1";
        let restore = "mosectl --identity /x restore f --data-dir d --cluster-id c --member-id 1";
        for command in [join, restore] {
            let parsed = Args::command().try_get_matches_from(command.split_whitespace());
            assert!(parsed.is_ok(), "{parsed:?}");
        }
        let error = identity("", "up --identity /x").unwrap_err();
        assert!(
            error.contains("this command does not support this option"),
            "{error}"
        );
        for (path, mut command) in all_commands() {
            let shows_identity = command.render_long_help().to_string().contains("--identity");
            let without_connection = ["up", "schema", "man", "completions", "explain", "health"];
            if without_connection
                .iter()
                .any(|name| path == format!("mosectl {name}"))
            {
                assert!(!shows_identity, "{path}");
            }
        }
    }

    #[test]
    fn each_command_has_a_valid_man_page() {
        let dir = tempfile::tempdir().unwrap();
        let man = Args::try_parse_from(["mosectl", "man", "--dir", &dir.path().to_string_lossy()]).unwrap();
        run(man.command).unwrap();
        let groff = || std::process::Command::new("groff");
        let has_groff = groff()
            .arg("--version")
            .output()
            .is_ok_and(|output| output.status.success());
        if !has_groff {
            crate::skip::skip("groff is not installed, so the syntax is not checked");
        }
        for path in all_commands()
            .into_iter()
            .map(|(path, _)| path)
            .chain(["mosectl".into()])
        {
            let page = dir.path().join(format!("{}.1", path.replace(' ', "-")));
            let text =
                std::fs::read_to_string(&page).unwrap_or_else(|error| panic!("{}: {error}", page.display()));
            for section in [".TH ", ".SH NAME", ".SH SYNOPSIS"] {
                assert!(text.contains(section), "{path} has no {section}");
            }
            if has_groff {
                let checked = groff()
                    .args(["-man", "-ww", "-z", "-Tutf8"])
                    .arg(&page)
                    .output()
                    .unwrap();
                assert_eq!(String::from_utf8_lossy(&checked.stderr), "", "{path}");
            }
        }
    }

    fn parse(line: &str) -> Result<Args, clap::Error> {
        Args::try_parse_from(line.split(' ').map(OsString::from))
    }

    #[test]
    fn script_arguments_come_after_two_dashes() {
        assert!(parse("mosectl deploy server.py --name ocr -- --port 1 -x").is_ok());
        assert!(parse("mosectl deploy server.py --port 1").is_err());
    }

    #[test]
    fn invalid_option_values_are_rejected() {
        assert!(parse("mosectl deploy server.py --name Big").is_err());
        assert!(parse("mosectl up --agents 0").is_err());
        assert!(parse("mosectl token create --role agent --ttl 2h --uses 8").is_ok());
        assert!(parse("mosectl token create --role agent --ttl 30d").is_ok());
        assert!(parse("mosectl token create --role Control_Plane --ttl 5min").is_ok());
        assert!(parse("mosectl logs ocr --since 1d --tail ALL").is_ok());
        assert!(parse("mosectl token create --role king").is_err());
        assert!(parse("mosectl token create --role agent --ttl 0s").is_err());
        assert!(parse("mosectl login").is_err());
        assert!(parse("mosectl login --renew").is_ok());
        assert!(parse("mosectl ca issue --dir a --role king --name b --out c").is_err());
    }
}
