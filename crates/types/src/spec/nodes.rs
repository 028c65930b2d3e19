//! The rules for a stage whose replicas run on several nodes.

use super::engine::can_be_split;
use super::{PipelineSpec, Problems, StageSpec};

/// Maximum of `nodes`. All ranks of a replica change in one log entry.
pub const MAX_NODES_PER_REPLICA: u32 = 64;
/// Label of the nodes whose operator lets containers use the network of the host. Its value is `true`.
pub const HOST_NETWORK_LABEL: &str = "containers-host-network";

impl PipelineSpec {
    /// Returns the first stage whose replicas run on several nodes.
    pub fn stage_with_nodes(&self) -> Option<&StageSpec> {
        self.stages.iter().find(|stage| stage.nodes().is_some())
    }
}

impl StageSpec {
    /// Returns the number of nodes of each replica, if there are several.
    pub fn nodes(&self) -> Option<u32> {
        self.engine.as_ref()?.nodes
    }

    /// `at`: path of the stage.
    pub(super) fn validate_nodes(&self, at: &str, problems: &mut Problems) {
        let Some(engine) = &self.engine else { return };
        if let Some(command) = &engine.other_nodes {
            let at = format!("{at}.other_nodes");
            problems.check(engine.nodes.is_some(), &at, || {
                "only applies to a replica on several nodes: set `nodes`, or remove it".into()
            });
            problems.check(!command.trim().is_empty(), &at, || {
                format!("expected a command, found {command:?}: remove it to run `engine` on all nodes")
            });
            problems.check(can_be_split(command), &at, || {
                format!("expected a closing quote for each opening one, and no backslash at the end, found {command:?}")
            });
        }
        let Some(nodes) = engine.nodes else { return };
        problems.check(
            (2..=MAX_NODES_PER_REPLICA).contains(&nodes),
            &format!("{at}.nodes"),
            || {
                let fix = match nodes {
                    0 | 1 => "without `nodes`, a replica has one node",
                    _ => "for more copies of the model, raise `replicas` instead",
                };
                format!("expected 2 to {MAX_NODES_PER_REPLICA}, found {nodes}: {fix}")
            },
        );
        let excluded = [
            ("sessions", engine.sessions.is_some()),
            ("max_requests", self.max_requests.is_some()),
            ("max_memory", self.max_memory.is_some()),
            ("port", self.image().is_some_and(|image| image.port.is_some())),
        ];
        for (name, is_set) in excluded {
            problems.check(!is_set, &format!("{at}.{name}"), || {
                "does not apply to a replica on several nodes: remove it, or remove `nodes`".into()
            });
        }
        let command = &engine.command;
        problems.check(
            engine.image.is_none() || command.contains("{port}"),
            &format!("{at}.engine.command"),
            || format!("expected {{port}} in the arguments, because a container with `nodes` shares the ports of its host, found {command:?}"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::super::{EngineSpec, Sessions};
    use super::*;

    fn problem(change: impl FnOnce(&mut EngineSpec)) -> String {
        let mut engine = EngineSpec::new("serve {socket}");
        engine.nodes = Some(2);
        change(&mut engine);
        let mut problems = Problems::with_limit(1);
        StageSpec::with_engine("a", engine).validate_nodes("a", &mut problems);
        let result = problems.into_result();
        result.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn errors_name_the_setting_and_its_value() {
        assert_eq!(problem(|it| it.other_nodes = Some("join {leader}".into())), "");
        for (found, expected) in [
            (
                problem(|it| it.nodes = Some(1)),
                "a.nodes: expected 2 to 64, found 1",
            ),
            (problem(|it| it.nodes = Some(65)), "found 65"),
            (
                problem(|it| it.other_nodes = Some(" ".into())),
                "a.other_nodes: expected a command",
            ),
            (
                problem(|it| it.other_nodes = Some("it's".into())),
                "a closing quote",
            ),
            (
                problem(|it| (it.nodes, it.other_nodes) = (None, Some("a".into()))),
                "set `nodes`",
            ),
            (
                problem(|it| it.sessions = Some(Sessions::Cookie)),
                "a.sessions: does not apply",
            ),
        ] {
            assert!(found.contains(expected), "{found}");
        }
    }
}
