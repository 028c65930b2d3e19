//! Finds settings and placeholders that are valid, but cannot have the effect that their user expects.

use mosec_types::spec::EngineSpec;
use mosec_types::{PipelineSpec, StageSpec};

/// The placeholders that only a stage with `nodes` has.
const RANK_PLACEHOLDERS: [&str; 3] = ["rank", "leader", "leader_port"];

pub(super) fn warnings(spec: &PipelineSpec) -> Vec<String> {
    let reads_keys = !spec.keys.is_none() || !spec.models().is_empty();
    let of_stage = |(index, stage): (usize, &StageSpec)| {
        let mut problems = stage
            .engine
            .as_ref()
            .map(placeholder_problems)
            .unwrap_or_default();
        if stage.fair_keys && !reads_keys {
            let problem =
                "all clients count as one, because the pipeline reads no keys: set `keys: required`";
            problems.push(("fair_keys", problem.into()));
        }
        let describe = move |(key, problem)| format!("stages[{index}].{key}: {problem}");
        problems.into_iter().map(describe)
    };
    spec.stages.iter().enumerate().flat_map(of_stage).collect()
}

/// Returns each problem with the key of its setting.
fn placeholder_problems(engine: &EngineSpec) -> Vec<(&'static str, String)> {
    let commands = [
        ("engine", Some(&engine.command)),
        ("other_nodes", engine.other_nodes.as_ref()),
    ];
    let mut problems = Vec::new();
    let mut has_leader = false;
    for (key, command) in commands {
        for name in placeholders(command.map_or("", String::as_str)) {
            has_leader |= name == "leader";
            let is_known = RANK_PLACEHOLDERS.contains(&name);
            let fix = match engine.nodes {
                None if is_known => "set `nodes`, or remove it",
                Some(_) if !is_known && is_like_rank_placeholder(name) => {
                    "use {rank}, {leader} or {leader_port}"
                }
                _ => continue,
            };
            problems.push((key, format!("{{{name}}} is not replaced: {fix}")));
        }
    }
    if engine.nodes.is_some() && !has_leader {
        let problem =
            "the ranks cannot find each other: pass {leader}, {leader_port} and {rank} in the command";
        problems.push(("nodes", problem.into()));
    }
    problems
}

/// Other words in braces may belong to the engine, for example in a template for its logs.
fn is_like_rank_placeholder(name: &str) -> bool {
    let name = name.to_lowercase();
    ["rank", "leader", "master", "node"]
        .iter()
        .any(|word| name.contains(word))
}

/// Returns the words in braces, except for the variables of a shell.
fn placeholders(command: &str) -> impl Iterator<Item = &str> {
    command.match_indices('{').filter_map(|(start, _)| {
        let rest = &command[start + 1..];
        let end = rest.find(|it: char| !it.is_ascii_alphanumeric() && !"_-".contains(it))?;
        let is_placeholder = rest[end..].starts_with('}') && !command[..start].ends_with('$');
        is_placeholder.then(|| &rest[..end])
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mosec_manifest::Manifest;

    use super::*;

    fn warnings_of(stage: &str, pipeline: &str) -> String {
        let text = format!("pipeline: a\n{pipeline}\nstages:\n  - {{name: a, {stage}}}\n");
        let manifest = Manifest::parse(&text, "a.yaml", Path::new("/")).unwrap();
        warnings(&manifest.spec).join("\n")
    }

    #[test]
    fn only_a_setting_without_effect_gets_a_warning() {
        let fair = "engine: 'a {socket}', max_concurrency: 2, fair_keys: true";
        for (stage, pipeline, expected) in [
            (fair, "keys: required", ""),
            (fair, "routes: [{path: /v1, models: [a]}]", ""),
            (fair, "", "stages[0].fair_keys: all clients count as one"),
            (r#"engine: 'a {socket} ${rank} {"node": 1} {node}'"#, "", ""),
            (
                "engine: 'a {socket} {rank}'",
                "",
                "stages[0].engine: {rank} is not replaced: set `nodes`",
            ),
            (
                "engine: 'a {socket} {time}', nodes: 2, other_nodes: 'b {leader}:{leader_port}'",
                "",
                "",
            ),
            (
                "engine: 'a {socket}', nodes: 2",
                "",
                "stages[0].nodes: the ranks cannot find each other",
            ),
            (
                "engine: 'a {socket} {leader}', nodes: 2, other_nodes: 'b {node_rank}'",
                "",
                "stages[0].other_nodes: {node_rank} is not replaced: use {rank}",
            ),
        ] {
            let found = warnings_of(stage, pipeline);
            assert!(
                found.starts_with(expected) && found.is_empty() == expected.is_empty(),
                "{stage}: {found}"
            );
        }
    }
}
