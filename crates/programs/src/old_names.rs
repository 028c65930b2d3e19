//! Names of earlier releases. They keep working, but help and documentation do not show them.

use std::ffi::OsString;

use mosec_telemetry::OldName;
use mosectl::old_names::MEMBER_ID_VARIABLE;

pub(crate) const FLAGS: &[OldName] = &[
    OldName::flag("data", "data-dir").of("up"),
    OldName::flag("node-id", "member-id")
        .variable(MEMBER_ID_VARIABLE)
        .of("restore"),
    OldName::flag("peers", "initial-members")
        .variable("MOSEC_PEERS")
        .of("restore"),
    OldName::flag("round", "attempt").of("restore"),
];

/// Replaces `traffic` by `rollout set-weight`. As a hidden command, it would still appear in completions.
pub(crate) fn with_current_command(mut args: Vec<OsString>) -> Vec<OsString> {
    let mut at = 1;
    // Each option before the command has a value.
    while let Some(option) = args
        .get(at)
        .map(|arg| arg.as_encoded_bytes())
        .filter(|arg| arg.starts_with(b"--"))
    {
        at += if option.contains(&b'=') { 1 } else { 2 };
    }
    if args.get(at).is_some_and(|command| command == "traffic") {
        args.splice(at..=at, ["rollout", "set-weight"].map(OsString::from));
    }
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_command_traffic_is_replaced() {
        for (line, expected) in [
            ("x traffic ocr 5%", "x rollout set-weight ocr 5%"),
            (
                "x --identity traffic --color=never traffic",
                "x --identity traffic --color=never rollout set-weight",
            ),
            ("x logs traffic", "x logs traffic"),
            ("x --version", "x --version"),
        ] {
            let args = with_current_command(line.split(' ').map(OsString::from).collect());
            assert_eq!(args.join(" ".as_ref()), expected);
        }
    }
}
