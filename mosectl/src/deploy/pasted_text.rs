//! Finds the remains of web pages and shells in the names and commands of a script or manifest.

use mosec_types::PipelineSpec;
use mosec_types::text::invisible;

use super::container_arguments;

/// Returns a warning for each name with an invisible character, and for each command that needs a shell or is
/// meant for a container runtime.
pub(super) fn warnings(spec: &PipelineSpec) -> Vec<String> {
    let mut found = Vec::new();
    let mut names = Vec::new();
    for (index, route) in spec.routes.iter().enumerate() {
        names.push((format!("routes[{index}].path"), &route.path));
        names.extend(
            route
                .models
                .iter()
                .map(|name| (format!("routes[{index}].models"), name)),
        );
    }
    for (index, stage) in spec.stages.iter().enumerate() {
        let at = |key| format!("stages[{index}].{key}");
        names.push((at("name"), &stage.name));
        names.extend(stage.spread.iter().map(|rule| (at("spread"), &rule.by)));
        if let Some(engine) = &stage.engine {
            names.push((at("health"), &engine.health));
            let problems = [
                container_arguments::problem(engine),
                command_problem(&engine.command, engine.image.is_some()),
            ];
            found.extend(
                problems
                    .iter()
                    .flatten()
                    .map(|problem| format!("{}: {problem}", at("engine"))),
            );
        }
    }
    let header = spec
        .rollout
        .canary
        .as_ref()
        .and_then(|canary| canary.header.as_ref());
    names.extend(header.map(|header| ("rollout.canary.header".to_owned(), &header.value)));
    for (key, name) in names {
        if invisible::find(name).is_some() || name.trim() != name || name.contains(char::is_control) {
            found.push(format!(
                "{key}: {name:?} has an invisible character, so it differs \
                 from the name that people see: type it again"
            ));
        }
    }
    found
}

/// Leaves out the command, which may contain a key.
fn command_problem(command: &str, has_image: bool) -> Option<String> {
    let bare = without_quoted_text(command);
    let unusual = |c: &char| !c.is_ascii() && (c.is_whitespace() || "–—“”‘’".contains(*c));
    if let Some(c) = invisible::find(&bare).or_else(|| bare.chars().find(unusual)) {
        return Some(format!(
            "the command contains U+{:04X}, which is no plain space, dash or quote: type \
             it again, or put it in quotes",
            u32::from(c)
        ));
    }
    let mut words = bare.split_whitespace();
    if bare.contains("\\\n") || words.clone().any(|word| word == "\\") {
        return Some(
            "a backslash at the end of a line becomes part of an argument: remove \
             it, because lines are joined anyway"
                .into(),
        );
    }
    if bare.contains("$MOSEC_MODEL_DIR") {
        return Some("the command runs without a shell: write {model_dir} for $MOSEC_MODEL_DIR".into());
    }
    let syntax = words.find_map(|word| {
        let start = ["&&", "|", "&", ";", ">", "2>", "#", "~/"]
            .into_iter()
            .find(|start| word.starts_with(start));
        start.or(word.contains('$').then_some("$"))
    })?;
    let fix = match has_image {
        true => "let the entry point of the image be a script",
        false => "start a script, as in `sh start.sh {port}`",
    };
    Some(format!(
        "the command runs without a shell, so the program gets `{syntax}` as text: put it in quotes, or {fix}"
    ))
}

/// Replaces quoted and escaped characters with `_`. Escaped spaces and line breaks stay.
fn without_quoted_text(command: &str) -> String {
    let (mut quote, mut is_escaped) = (None, false);
    let replace = |c: char| {
        if std::mem::take(&mut is_escaped) {
            return if quote.is_none() && c.is_ascii_whitespace() {
                c
            } else {
                '_'
            };
        }
        is_escaped = c == '\\' && quote != Some('\'');
        match quote {
            None if matches!(c, '\'' | '"') => quote = Some(c),
            None => return c,
            Some(open) => quote = quote.filter(|_| open != c),
        }
        '_'
    };
    command.chars().map(replace).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mosec_manifest::Manifest;

    use super::*;

    #[test]
    fn shell_syntax_counts_only_outside_quotes() {
        for (command, part) in [
            ("serve \\\n  --a", "a backslash"),
            ("serve \\ --a", "a backslash"),
            ("serve --key=$KEY", "`$`"),
            ("serve ~/model", "`~/`"),
            ("prepare 'a' && serve", "`&&`"),
            ("serve # fast\n --a", "`#`"),
            ("serve –a", "U+2013"),
            ("serve\u{a0}--a", "U+00A0"),
        ] {
            assert!(
                command_problem(command, false).expect(command).contains(part),
                "{command}"
            );
        }
        for command in [
            "sh -c 'a && b $C'",
            r#"a "b \" | c" my\ file \$1 x#y"#,
            "a\n  --b\n",
        ] {
            assert_eq!(command_problem(command, false), None);
        }
    }

    #[test]
    fn names_with_invisible_characters_stay_valid_and_cause_a_warning() {
        let text = r#"{pipeline: p, stages: [{name: é, worker: 'm:C'}], routes: [{path: "/v1/a\n", models: [a, "a\u202e"]}]}"#;
        let found = warnings(&Manifest::parse(text, "p.yaml", Path::new("/srv")).unwrap().spec);
        let starts: Vec<_> = found
            .iter()
            .filter_map(|line| line.split(" has ").next())
            .collect();
        assert_eq!(
            starts,
            [r#"routes[0].path: "/v1/a\n""#, r#"routes[0].models: "a\u{202e}""#]
        );
    }
}
