//! Finds settings of a serving revision that are not in the user's files, and that an update therefore resets.

use mosec_cli::terminal::sanitize;
use mosec_types::PipelineSpec;

/// Returns a warning for each setting that `new` resets. `replicas`: the number that each stage of `serving` has now.
pub(crate) fn warnings(serving: &PipelineSpec, replicas: &[u32], new: &PipelineSpec) -> String {
    let scales = serving.stages.iter().zip(replicas).filter_map(|(old, &scaled)| {
        let stage = new.stages.iter().find(|stage| stage.name == old.name)?;
        let (name, count) = (&stage.name, stage.replicas);
        // With autoscaling, the new revision takes over the size, and only its minimum changes.
        let verb = match stage.max_replicas {
            Some(_) if count < scaled => "may shrink to",
            _ => "has",
        };
        (scaled != old.replicas && scaled != count).then(|| {
            format!(
                "stage {name} is scaled to {scaled}, but the new revision {verb} {count}: to keep the scale, set `replicas` \
                 in the manifest or `num` in the script to {scaled}"
            )
        })
    });
    let arguments = omitted_arguments(&serving.source.argv, &new.source.argv).map(|omitted| {
        format!(
            "the serving revision has {omitted}, but the new one does not: to keep them, deploy the script again with \
             its arguments after `--`"
        )
    });
    let line = |text: String| format!("warning: {}\n", sanitize(&text));
    scales.chain(arguments).map(line).collect()
}

/// Describes the arguments of a script that `new` lacks. Leaves out their values, which may be secrets.
fn omitted_arguments(old: &[String], new: &[String]) -> Option<String> {
    let kept: Vec<_> = flags(new).collect();
    let omitted: Vec<_> = flags(old).filter(|flag| !kept.contains(flag)).collect();
    if omitted.is_empty() {
        (new.is_empty() && !old.is_empty()).then(|| "script arguments".to_owned())
    } else {
        Some(format!("the script arguments {}", omitted.join(", ")))
    }
}

/// Returns the names of the long flags among the arguments.
fn flags(arguments: &[String]) -> impl Iterator<Item = &str> {
    let names = arguments.iter().filter_map(|argument| argument.split('=').next());
    names.filter(|name| name.len() > 2 && name.starts_with("--"))
}

#[cfg(test)]
mod tests {
    use mosec_types::spec::PythonSource;
    use mosec_types::{PipelineName, StageSpec};

    use super::*;

    fn spec(replicas: u32, arguments: &str) -> PipelineSpec {
        let source = PythonSource {
            argv: arguments.split_whitespace().map(Into::into).collect(),
            ..Default::default()
        };
        let stage = StageSpec {
            replicas,
            ..StageSpec::new("a", "m", "A")
        };
        PipelineSpec::new(PipelineName::new("p").unwrap(), source, vec![stage])
    }

    #[test]
    fn only_a_lost_scale_gets_a_warning() {
        for (scaled, new, is_lost) in [
            (2, 2, false),
            (2, 3, false),
            (5, 5, false),
            (5, 2, true),
            (1, 3, true),
        ] {
            let text = warnings(&spec(2, ""), &[scaled], &spec(new, ""));
            let expected = format!("warning: stage a is scaled to {scaled}, but the new revision has {new}:");
            assert_eq!(
                (text.starts_with(&expected), text.is_empty()),
                (is_lost, !is_lost),
                "{text}"
            );
        }
    }

    #[test]
    fn an_autoscaled_stage_loses_only_its_minimum() {
        let mut new = spec(1, "");
        new.stages[0].max_replicas = Some(2);
        assert!(warnings(&spec(1, ""), &[2], &new).contains("may shrink to 1"));
    }

    #[test]
    fn omitted_arguments_are_named_without_their_values() {
        for (old, new, expected) in [
            ("", "--a 1", None),
            ("--a 1 --b=2", "--b 3 --a=4", None),
            ("small", "large", None),
            ("small", "", Some("script arguments")),
            ("-k secret", "", Some("script arguments")),
            (
                "--a secret --b=secret --c",
                "--c",
                Some("the script arguments --a, --b"),
            ),
        ] {
            let found = omitted_arguments(&spec(1, old).source.argv, &spec(1, new).source.argv);
            assert_eq!(found.as_deref(), expected, "{old} -> {new}");
        }
    }
}
