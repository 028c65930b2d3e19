//! Adds the remedy to a usage error: the command that the user probably means, or examples of the chosen one.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

/// Advice for an attempt to stop a pipeline by hand.
pub(crate) const HOW_TO_STOP: &str = "set `idle_timeout` in the manifest or in Server() to stop a pipeline while it is unused, \
    or remove it with `mosectl delete PIPELINE`";

/// Commands, and the guesses that follow from our other commands or from `kubectl` and Docker.
const GUESSES: &[(&str, &[&str])] = &[
    ("mosectl deploy FILE", &["apply", "create", "update"]),
    (
        "mosectl plan FILE",
        &["diff", "validate", "check", "deploy --dry-run"],
    ),
    (
        "mosectl status",
        &["list", "ls", "ps", "get", "pipeline", "pipelines"],
    ),
    ("mosectl status --watch", &["status -f", "status --follow"]),
    ("mosectl logs PIPELINE --follow", &["logs -w", "logs --watch"]),
    ("mosectl logs PIPELINE --tail LINES", &["logs -n", "logs --limit"]),
    ("mosectl audit --limit N", &["audit -n", "audit --tail"]),
    ("mosectl delete PIPELINE", &["remove", "rm", "undeploy"]),
    (
        "mosectl rollback PIPELINE [REVISION]",
        &[
            "rollout undo",
            "rollout rollback",
            "rollback --revision",
            "rollback --to-revision",
        ],
    ),
    ("mosectl rollout restart PIPELINE", &["restart"]),
    ("mosectl rollout promote PIPELINE", &["promote"]),
    ("mosectl rollout abort PIPELINE", &["abort"]),
    ("mosectl describe node NODE", &["node describe", "node status"]),
    ("mosectl node drain NODE", &["drain", "node cordon"]),
    ("mosectl node remove NODE", &["node delete"]),
    ("mosectl cluster remove MEMBER", &["cluster delete"]),
    ("mosectl cluster status", &["cluster list"]),
    (
        "mosectl revoke NAME",
        &["identity revoke", "identity delete", "identity remove"],
    ),
    ("mosectl token revoke TOKEN", &["token delete", "token remove"]),
    (
        "mosectl token create --role ROLE --ttl TIME",
        &["token create --expires"],
    ),
    (
        "mosectl key create --name NAME --expires TIME",
        &["key create --ttl"],
    ),
    ("mosectl key delete KEY", &["key remove"]),
    ("mosectl secret set NAME", &["secret create", "secret add"]),
    ("mosectl secret delete NAME", &["secret remove", "secret revoke"]),
    ("mosectl --version", &["version"]),
];

/// Returns the lines that follow `error`. If the right command is known, removes the parser's own suggestions.
pub fn remedy(root: &Command, args: &[OsString], error: &mut clap::Error) -> Option<String> {
    let unknown = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        ErrorKind::MissingRequiredArgument => None,
        _ => return None,
    };
    let unknown = unknown.map(ToString::to_string).unwrap_or_default();
    let (mut command, mut words) = (root, Vec::new());
    for arg in args.iter().skip(1).take_while(|arg| **arg != *unknown) {
        if let Some(inner) = command.find_subcommand(arg) {
            command = inner;
            words.push(inner.get_name());
        }
    }
    words.push(&unknown);
    let typed = words.join(" ");
    let advice = match typed.as_str() {
        "stop" | "suspend" => Some(format!("Instead, {HOW_TO_STOP}.")),
        typed => GUESSES
            .iter()
            .find(|(_, guesses)| guesses.contains(&typed))
            .map(|(right, _)| format!("Did you mean `{right}`?")),
    };
    if advice.is_some() {
        for kind in [
            ContextKind::Suggested,
            ContextKind::SuggestedArg,
            ContextKind::SuggestedSubcommand,
        ] {
            error.remove(kind);
        }
        return advice;
    }
    if error.kind() == ErrorKind::InvalidSubcommand {
        let names: Vec<_> = command.get_subcommands().map(Command::get_name).collect();
        return Some(format!("Commands: {}", names.join(", ")));
    }
    let help = command.get_after_long_help()?.to_string();
    help.split("\n\n")
        .find(|part| part.starts_with("Examples:"))
        .map(str::to_owned)
}
