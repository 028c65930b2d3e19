//! Finds the parts of a `docker run` in the command of an engine, which belong into other keys.

use mosec_types::spec::{CONTAINER_RUNTIMES, EngineSpec};

/// Returns a warning without the command, which may contain a key.
pub(super) fn problem(engine: &EngineSpec) -> Option<String> {
    let is_separator = |c: char| c.is_whitespace() || "'\"\\".contains(c);
    let words = Vec::from_iter(engine.command.split(is_separator).filter(|word| !word.is_empty()));
    match (find_run(&words), &engine.image) {
        (Some(runtime), None) => Some(format!(
            "containers of `{runtime} run` keep running and keep their GPUs if the agent is killed: name the image in \
             `image`, and leave only the arguments after it in `engine`"
        )),
        (Some(runtime), Some(_)) => Some(format!(
            "the container gets `{runtime} run` as its own arguments: leave only those that follow the image"
        )),
        (None, Some(_)) => runtime_option(&words).or_else(|| loopback_host(&words)),
        (None, None) => None,
    }
}

/// Returns the runtime whose `run` is among the words.
fn find_run<'a>(words: &[&'a str]) -> Option<&'a str> {
    words.iter().enumerate().find_map(|(index, word)| {
        let program = word.rsplit('/').next()?;
        let runs = matches!(words[index + 1..], ["run", ..] | ["container", "run", ..]);
        (runs && CONTAINER_RUNTIMES.contains(&program)).then_some(program)
    })
}

/// Looks only at the first option. Servers have some of the same names, so the value must also suit a runtime.
fn runtime_option(words: &[&str]) -> Option<String> {
    let (option, value) = option_at(words)?;
    let fix = match option {
        "--gpus" if value == "all" || value.starts_with("device=") => "set `gpus` instead",
        "--runtime" if value == "nvidia" => "set `gpus` instead",
        "-p" | "--publish" if value.contains(':') => "set `port` to the port inside the container instead",
        "-v" | "--volume" if value.contains(':') => "list the files in `model_files`, and pass {model_dir}",
        "--mount" if value.contains('=') => "list the files in `model_files`, and pass {model_dir}",
        "-e" | "--env" if value.contains('=') => "set `env` instead",
        "--entrypoint" => "set ENTRYPOINT in the image instead",
        "--rm" | "-it" | "--detach" | "--ipc" | "--shm-size" | "--net" | "--network" | "--privileged" => {
            "remove it, because the agent chooses these options"
        }
        _ => return None,
    };
    Some(format!(
        "`{option}` looks like an option of `docker run`, but the program in the container gets it: {fix}"
    ))
}

fn loopback_host(words: &[&str]) -> Option<String> {
    let mut options = (0..words.len()).filter_map(|index| option_at(&words[index..]));
    let (option, host) =
        options.find(|option| matches!(option, ("--host" | "--hostname", "127.0.0.1" | "localhost")))?;
    Some(format!(
        "requests cannot reach {host} inside a container: write `{option} 0.0.0.0`, which the node publishes only on its loopback"
    ))
}

/// Returns the first word and its value, which follows `=` or is the next word.
fn option_at<'a>(words: &[&'a str]) -> Option<(&'a str, &'a str)> {
    let first = *words.first()?;
    let (option, value) = first.split_once('=').unwrap_or((first, ""));
    let next = words.get(1).copied().unwrap_or_default();
    Some((option, if value.is_empty() { next } else { value }))
}

#[cfg(test)]
mod tests {
    use mosec_types::spec::ImageSpec;

    use super::*;

    #[test]
    fn options_of_runtimes_are_told_from_those_of_servers() {
        for (has_image, command, expected) in [
            (false, "docker run -p {port}:80 app", Some("keep running")),
            (
                false,
                "sh -c '/bin/podman container run app'",
                Some("keep running"),
            ),
            (false, "serve --gpus all --host 127.0.0.1 --docker run", None),
            (true, "sudo docker run app", Some("its own arguments")),
            (true, "--gpus all --model m", Some("`gpus`")),
            (true, "--gpus='\"device=0\"'", Some("`gpus`")),
            (true, "-p 8080:80", Some("`port`")),
            (true, "-v /data:/data", Some("`model_files`")),
            (true, "-e KEY=secret", Some("`env`")),
            (true, "--shm-size=1g", Some("remove it")),
            (true, "serve --host=127.0.0.1", Some("`--host 0.0.0.0`")),
            (true, "", None),
            (true, "-p {port} -v", None),
            (true, "-v --gpus 2 --host 0.0.0.0", None),
            (true, "serve --rm", None),
        ] {
            let engine = EngineSpec {
                image: has_image.then(|| ImageSpec::new("app")),
                ..EngineSpec::new(command.to_owned())
            };
            match (problem(&engine), expected) {
                (Some(text), Some(part)) => {
                    assert!(text.contains(part) && !text.contains("secret"), "{text}")
                }
                (found, _) => assert_eq!(found.as_deref(), expected, "{command}"),
            }
        }
    }
}
