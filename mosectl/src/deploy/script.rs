//! Inspects Python code with `python -m mosec.inspect`, to get a script's specification or check a manifest's workers.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;
use mosec_cli::failure::{Failure, Result};
use mosec_types::{KeyPolicy, PipelineName, PipelineSpec, StageSpec};
use serde::Deserialize;
use serde_json::json;

use super::model_files::variables_for_imports;

/// Script names that say nothing about the service. The name of the directory is used instead.
const GENERIC_NAMES: &[&str] = &["server", "serve", "main", "app", "service", "run", "__main__"];

/// Treatment of packages that the code imports and that this host does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MissingPackages {
    Fail,
    /// They become placeholders, and the workers check the real classes when they start.
    Replace,
}

/// Problem in Python code.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, thiserror::Error)]
pub(crate) struct CodeError {
    pub(crate) message: String,
    pub(crate) file: Option<String>,
    pub(crate) line: Option<u32>,
    pub(crate) expected: Option<String>,
}

impl fmt::Display for CodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.file, self.line) {
            (Some(file), Some(line)) => write!(f, "{file}:{line}: ")?,
            (Some(file), None) => write!(f, "{file}: ")?,
            (None, _) => {}
        }
        f.write_str(&self.message)?;
        match &self.expected {
            Some(expected) => write!(f, " (expected {expected})"),
            None => Ok(()),
        }
    }
}

/// Result of inspecting a worker class.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct InspectedWorker {
    /// Content type of its responses. `None` if it is invalid.
    pub(crate) mime: Option<String>,
    /// Whether it responds with a stream of events.
    #[serde(default)]
    pub(crate) streaming: bool,
    /// Whether its `forward` yields the parts of a response.
    #[serde(default)]
    pub(crate) yields: bool,
    /// Whether its `forward` is defined with `async def`.
    #[serde(default)]
    pub(crate) is_async: bool,
    /// Whether it processes several requests together in steps.
    #[serde(default)]
    pub(crate) steps: bool,
    /// Request headers that it reads.
    #[serde(default)]
    pub(crate) request_headers: Vec<String>,
    /// Environment variables that its processes need.
    #[serde(default)]
    pub(crate) env: BTreeMap<String, String>,
    /// Why its `__init__` does not accept the `args` of the stage.
    pub(crate) args_error: Option<String>,
    /// Why no request can call it. This is an error only if no other route works.
    pub(crate) call_error: Option<String>,
    /// Warning for a stage with batches, if the annotation of `forward` describes one request.
    pub(crate) warning_if_batched: Option<String>,
    /// Warning for a first stage without batches, if the annotations describe a batch.
    pub(crate) warning_if_single: Option<String>,
    pub(crate) error: Option<CodeError>,
}

/// Result of inspecting a script.
#[derive(Debug)]
pub(crate) struct InspectedScript {
    pub(crate) spec: PipelineSpec,
    /// Absolute, or relative to the source directory. `spec` does not contain its lines yet.
    pub(crate) requirements_file: Option<String>,
    /// Names of the stages with a `StepWorker`.
    pub(crate) step_stages: Vec<String>,
    pub(super) defaults: FlagDefaults,
}

/// Arguments of `Server()` that are the defaults of flags. Paths are absolute.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FlagDefaults {
    pub(super) pipeline: Option<PipelineName>,
    pub(super) source: Option<PathBuf>,
    pub(super) python: Option<String>,
    pub(super) keys: Option<KeyPolicy>,
}

#[derive(Deserialize)]
struct Output {
    spec: Option<PipelineSpec>,
    #[serde(skip)]
    requirements_file: Option<String>,
    #[serde(skip)]
    defaults: Option<FlagDefaults>,
    #[serde(default)]
    step_stages: Vec<String>,
    #[serde(default)]
    workers: Vec<InspectedWorker>,
    openapi: Option<String>,
    /// Variables with which all stages restore the state of a manifest's script.
    #[serde(default)]
    variables: BTreeMap<String, String>,
    error: Option<CodeError>,
}

/// Runs a MOSEC script. The name in its specification is a placeholder, which the caller must replace.
///
/// `dir`: working directory of the script. By default, it is the current directory.
pub(crate) fn inspect_script(
    python: &str,
    script: &Path,
    args: &[String],
    dir: Option<&Path>,
    missing: MissingPackages,
) -> Result<InspectedScript> {
    let mut arguments = vec![script.as_os_str()];
    arguments.extend(args.iter().map(OsStr::new));
    let output = run_inspection(python, &arguments, dir, BTreeMap::new(), missing)?;
    match (output.spec, output.error) {
        (Some(spec), None) => Ok(InspectedScript {
            spec,
            requirements_file: output.requirements_file,
            step_stages: output.step_stages,
            defaults: output.defaults.unwrap_or_default(),
        }),
        (_, Some(error)) => Err(error.into()),
        (None, None) => Err(version_mismatch(python)),
    }
}

/// Inspects the worker classes of a manifest, and returns their results in the same order. Adds an OpenAPI document and the
/// variables of its script to `spec`. Without classes and a script, it needs no Python.
pub(super) fn inspect_workers(
    python: &str,
    spec: &mut PipelineSpec,
    workers: &[&StageSpec],
    missing: MissingPackages,
) -> Result<Vec<InspectedWorker>> {
    if workers.is_empty() && spec.source.main.is_none() {
        return Ok(Vec::new());
    }
    // Other users can read a command line, so it gets neither `env` nor `args`.
    let stages = spec.stages.iter().map(|stage| {
        stage
            .engine
            .is_none()
            .then(|| json!([stage.name, stage.module, stage.class, stage.max_batch_size]))
    });
    let (source, stages) = (&spec.source, Vec::from_iter(stages));
    let service = json!({"main": source.main, "argv": source.argv, "stages": stages, "routes": spec.routes});
    let output = check_classes(python, spec, workers, &service.to_string(), missing)?;
    spec.openapi = output.openapi;
    for stage in spec.stages.iter_mut().filter(|_| !output.variables.is_empty()) {
        stage.env.resize_with(stage.replicas as usize, Default::default);
        for env in &mut stage.env {
            env.extend(output.variables.clone());
        }
    }
    Ok(output.workers)
}

fn check_classes(
    python: &str,
    spec: &PipelineSpec,
    workers: &[&StageSpec],
    service: &str,
    missing: MissingPackages,
) -> Result<Output> {
    let dir = Path::new(&spec.source.dir);
    let classes: Vec<_> = workers
        .iter()
        .map(|stage| format!("{}:{}", stage.module, stage.class))
        .collect();
    let names_of = |stage: &&StageSpec| {
        let args = stage.arg_names().into_iter().flatten();
        Vec::from_iter(args.chain(stage.calls.keys().cloned()))
    };
    let names = serde_json::Value::from_iter(workers.iter().map(names_of)).to_string();
    let mut arguments = vec![OsStr::new("--check")];
    arguments.extend(classes.iter().map(OsStr::new));
    // The interpreter may have the package of an earlier release, which does not know this option.
    if workers
        .iter()
        .any(|stage| stage.args.is_some() || !stage.calls.is_empty())
    {
        arguments.extend([OsStr::new("--arg-names"), OsStr::new(&names)]);
    }
    arguments.extend([OsStr::new("--dir"), dir.as_os_str()]);
    let mut variables = variables_for_imports(dir, workers);
    if spec.source.main.is_some() {
        arguments.extend(["--service", service].map(OsStr::new));
    } else {
        // The package of an earlier release ignores a variable, but would reject the option.
        variables.insert("MOSEC_INTERNAL_SERVICE".into(), service.into());
    }
    let output = run_inspection(python, &arguments, None, variables, missing)?;
    match output.error {
        Some(error) => Err(error.into()),
        None if output.workers.len() == workers.len() => Ok(output),
        None => Err(version_mismatch(python)),
    }
}

fn run_inspection(
    python: &str,
    args: &[&OsStr],
    dir: Option<&Path>,
    variables: BTreeMap<String, PathBuf>,
    missing: MissingPackages,
) -> Result<Output> {
    let mut command = Command::new(python);
    if let Some(dir) = dir {
        command.current_dir(dir);
    }
    // `mosec.inspect` sends the output of the code to standard error, and only the result to standard output.
    let output = command
        // Without -P, files in the working directory would hide `mosec` and the standard library.
        .args(["-Pm", "mosec.inspect"])
        .args((missing == MissingPackages::Replace).then_some("--placeholders"))
        .args(args)
        .envs(variables)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot start the Python interpreter {python:?}"))
        .map_err(|error| Failure::from(error).hint(PYTHON_HINT))?;
    if output.stdout.is_empty() {
        let status = output.status;
        let error = anyhow::anyhow!("`{python} -m mosec.inspect` returned no result ({status})");
        return Err(Failure::from(error).hint(PYTHON_HINT));
    }
    parse_output(&output.stdout).map_err(|error| Failure::from(error).hint(version_mismatch_message(python)))
}

fn parse_output(json: &[u8]) -> serde_json::Result<Output> {
    let mut output: serde_json::Value = serde_json::from_slice(json)?;
    // These keys are inside the specification, where a `mosectl` of an earlier release rejects them instead of ignoring them.
    let mut take = |key: &str| output.pointer_mut("/spec/source")?.as_object_mut()?.remove(key);
    Ok(Output {
        requirements_file: take("requirements_file")
            .map(serde_json::from_value)
            .transpose()?,
        defaults: take("flag_defaults").map(serde_json::from_value).transpose()?,
        ..serde_json::from_value(output)?
    })
}

const PYTHON_HINT: &str = "set --python to an interpreter with mosec-cluster";

fn version_mismatch(python: &str) -> Failure {
    Failure::from(anyhow::anyhow!(version_mismatch_message(python)))
}

fn version_mismatch_message(python: &str) -> String {
    format!("the mosec package of {python} has another version than this mosectl: install the same version")
}

/// Makes the path of an interpreter absolute. Returns a bare name unchanged, because it is looked up on the PATH.
pub(crate) fn absolute_interpreter(python: &str) -> std::io::Result<String> {
    match python.contains('/') {
        true => Ok(std::path::absolute(python)?.to_string_lossy().into_owned()),
        false => Ok(python.to_owned()),
    }
}

/// Like [`absolute_interpreter`], but also checks that the interpreter starts. Otherwise, the error would only appear
/// when the first worker starts.
pub fn working_interpreter(python: &str) -> Result<String> {
    let path = absolute_interpreter(python)?;
    let explain = |error: anyhow::Error| {
        let error = error.context(format!("the Python interpreter {python:?} cannot be used"));
        Failure::from(error).hint(PYTHON_HINT)
    };
    // Do not load its packages: this may be slow, and pipelines may have an interpreter of their own.
    let ran = Command::new(&path)
        .args(["-I", "-S", "-c", ""])
        .stdin(Stdio::null())
        .output();
    let ran = ran.map_err(|error| explain(error.into()))?;
    if !ran.status.success() {
        let stderr = String::from_utf8_lossy(&ran.stderr);
        let last = stderr.lines().last().unwrap_or("no error message");
        let problem = anyhow::anyhow!("an empty program ended with {}: {last}", ran.status);
        return Err(explain(problem));
    }
    Ok(path)
}

/// Derives a pipeline name from a script's file name, or from its directory if the file name is generic.
///
/// `script`: absolute path. Returns `None` if the name has no letters or digits.
pub(crate) fn derive_pipeline_name(script: &Path) -> Option<PipelineName> {
    let mut path = String::new();
    for c in script.to_string_lossy().chars() {
        match c {
            // macOS stores accents as separate characters.
            '\u{300}'..='\u{36f}' => {}
            'À'..='ɏ' | 'Ḁ'..='ỿ' if c.is_alphabetic() => {
                path += deunicode::deunicode_char(c).unwrap_or("-")
            }
            _ => path.push(c),
        }
    }
    derive_old_pipeline_name(Path::new(&path))
}

/// Like [`derive_pipeline_name`], but replaces letters with accents by `-`, as release 1f2839e9 does.
pub(crate) fn derive_old_pipeline_name(script: &Path) -> Option<PipelineName> {
    let stem = script.file_stem()?.to_string_lossy();
    let dir = script
        .parent()
        .and_then(Path::file_name)
        .map(OsStr::to_string_lossy);
    let dir_name = match dir {
        Some(dir) if GENERIC_NAMES.contains(&stem.to_lowercase().as_str()) => to_valid_name(&dir),
        _ => None,
    };
    dir_name.or_else(|| to_valid_name(&stem))
}

/// Converts text to a valid name.
fn to_valid_name(text: &str) -> Option<PipelineName> {
    let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '_';
    let name: String = text
        .to_lowercase()
        .chars()
        .map(|c| if is_valid(c) { c } else { '-' })
        .collect();
    let name = name.trim_matches(['-', '_']);
    // The name is ASCII, so it can be cut at any byte.
    let name = &name[..name.len().min(mosec_types::id::MAX_NAME_BYTES)];
    PipelineName::new(name.trim_end_matches(['-', '_'])).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_pipeline_is_named_after_its_script_or_directory() {
        for (path, name) in [
            ("/srv/ocr/server.py", Some("ocr")),
            ("/srv/ocr/Main.py", Some("ocr")),
            ("/srv/echo/three_stages.py", Some("three_stages")),
            ("/srv/My Project (v2)/app.py", Some("my-project--v2")),
            ("/srv/Größe.py", Some("grosse")),
            ("/server.py", Some("server")),
            ("/日本/server.py", Some("server")),
            ("/srv/日本.py", None),
            ("/srv/_private.py", Some("private")),
        ] {
            let found = derive_pipeline_name(Path::new(path));
            assert_eq!(found.as_ref().map(PipelineName::as_str), name, "{path}");
        }
    }

    #[test]
    fn a_code_error_shows_its_location_and_the_expected_value() {
        let error: CodeError = serde_json::from_str(
            r#"{"message": "ImportError: no", "file": "server.py", "line": 7, "expected": "a script"}"#,
        )
        .unwrap();
        assert_eq!(
            error.to_string(),
            "server.py:7: ImportError: no (expected a script)"
        );
        let error = CodeError {
            message: "no".into(),
            file: None,
            line: None,
            expected: None,
        };
        assert_eq!(error.to_string(), "no");
    }

    fn pipeline() -> PipelineSpec {
        let text = "pipeline: p\nstages: [{name: a, worker: 'a:B'}]";
        mosec_manifest::Manifest::parse(text, "pipeline.yaml", Path::new("/"))
            .unwrap()
            .spec
    }

    #[test]
    fn a_missing_interpreter_is_reported() {
        let failure = inspect_workers(
            "no-such-python",
            &mut pipeline(),
            &[&StageSpec::new("a", "a", "B")],
            MissingPackages::Fail,
        )
        .unwrap_err()
        .to_string();
        assert!(
            failure.contains("\"no-such-python\"") && failure.contains("hint: set --python"),
            "{failure}"
        );
    }

    #[test]
    fn a_pipeline_without_workers_needs_no_interpreter() {
        assert_eq!(
            inspect_workers("no-such-python", &mut pipeline(), &[], MissingPackages::Fail).unwrap(),
            []
        );
    }

    #[test]
    fn an_interpreter_without_mosec_is_reported() {
        let failure = inspect_workers(
            "true",
            &mut pipeline(),
            &[&StageSpec::new("a", "a", "B")],
            MissingPackages::Fail,
        )
        .unwrap_err()
        .to_string();
        assert!(
            failure.contains("returned no result") && failure.contains("hint: set --python"),
            "{failure}"
        );
        let failure = inspect_script("echo", Path::new("server.py"), &[], None, MissingPackages::Fail)
            .unwrap_err()
            .to_string();
        assert!(
            failure.contains("has another version than this mosectl"),
            "{failure}"
        );
    }

    #[test]
    fn relative_interpreter_paths_become_absolute() {
        let here = std::env::current_dir().unwrap();
        let expected = here.join(".venv/bin/python").to_string_lossy().into_owned();
        assert_eq!(absolute_interpreter(".venv/bin/python").unwrap(), expected);
        assert_eq!(
            absolute_interpreter("/usr/bin/python3").unwrap(),
            "/usr/bin/python3"
        );
        assert_eq!(absolute_interpreter("python3").unwrap(), "python3");
    }

    proptest! {
        #[test]
        fn any_text_is_converted_to_a_valid_name_or_none(text in "\\PC{0,100}") {
            if let Some(name) = to_valid_name(&text) {
                prop_assert_eq!(PipelineName::new(name.as_str()), Ok(name));
            }
        }
    }

    #[test]
    fn letters_of_a_derived_name_lose_their_accents() {
        for (dir, name) in [
            ("Modèle Café", "modele-cafe"),
            ("Mode\u{300}le", "modele"),
            ("Größe", "grosse"),
        ] {
            let derived = derive_pipeline_name(&Path::new("/srv").join(dir).join("server.py"));
            assert_eq!(derived.unwrap().as_str(), name);
        }
    }
}
