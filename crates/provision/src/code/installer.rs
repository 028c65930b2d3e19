//! Runs the Python program in `crates/provision/python/mosec_installer`, which reads requirements and calls pip, uv or micromamba.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use mosec_types::requirements::hide_passwords;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use tokio::process::Command;

use super::embedded::{add_program, modules};
use super::program::run_and_observe;
use super::progress::StepReport;
use crate::inherited_env::InheritedEnv;
use crate::isolation::{Launcher, explain_denial};
use crate::secrets::ProcessSecrets;

const MODULES: [(&str, &str); 10] = modules!(
    "mosec_installer": "steps", "inputs", "indexes", "credentials", "environment", "installer", "project", "uv_lock",
    "conda", "main"
);
/// Maximum number of lines of a program's output that an error contains.
const MAX_ERROR_LINES: usize = 12;

/// The requirements of a service, and the directory with the files that they refer to.
#[derive(Debug, Clone, Serialize)]
pub struct Requirements {
    pub lines: Vec<String>,
    /// Lines of [`PythonSource::conda`](mosec_types::spec::PythonSource::conda).
    pub conda: Vec<String>,
    /// Absolute path of the source directory.
    pub dir: String,
    /// Whether nodes get only the files in `dir`.
    pub is_bundle: bool,
}

/// Things other than their lines that requirements depend on.
#[derive(Debug, Default, Deserialize)]
pub struct RequirementInputs {
    /// Hash of the local files. Empty if there are none.
    pub digest: String,
    /// Whether a local directory is installed. Its build may read any file of the source.
    pub has_directory: bool,
    /// Some of the requirements that can change without a change of the bundle, such as URLs without a hash.
    pub unpinned: Vec<String>,
    /// Some packages in files that may be meant as paths: the place, the name and the directory of the file.
    pub local_names: Vec<(String, String, String)>,
    /// Names in references such as `${NAME}`.
    pub variables: Vec<String>,
    /// `requires-python` of the project. Empty if there is none.
    pub requires_python: String,
    /// Minor version of the interpreter that has read the files.
    pub python_minor: u32,
}

/// An environment to create.
#[derive(Serialize)]
pub(super) struct Target<'a> {
    pub(super) path: &'a Path,
    /// `pip` or `uv`.
    pub(super) tool: &'a str,
    /// The base interpreter, unless the installer runs in it.
    pub(super) python: Option<&'a str>,
    /// Directories with the packages of the base interpreter.
    pub(super) sites: &'a [String],
    /// Directory for downloads and built wheels. If `None`, the installer uses no cache.
    pub(super) cache: Option<&'a Path>,
    /// The version of CUDA for which conda's solver selects builds.
    pub(super) cuda_version: Option<&'a str>,
    /// Variables of the service for builds.
    pub(super) variables: &'a BTreeMap<String, String>,
    #[serde(serialize_with = "names_and_dir")]
    pub(super) secrets: &'a ProcessSecrets,
    #[serde(skip)]
    pub(super) steps: &'a StepReport,
}

/// Writes the names of the variables with secrets, and their directory. The values are only in the environment.
fn names_and_dir<S: Serializer>(secrets: &&ProcessSecrets, serializer: S) -> Result<S::Ok, S::Error> {
    let names = Vec::from_iter(secrets.variables());
    secrets.dir().map(|dir| (names, dir)).serialize(serializer)
}

/// Result of an installation.
#[derive(Deserialize)]
pub(super) struct Installed {
    /// Whether other [`Target::variables`] may give another environment.
    pub(super) uses_variables: bool,
}

/// A conda environment that is ready for a process.
#[derive(Deserialize)]
pub(super) struct Activated {
    pub(super) python_minor: u32,
    /// A null character stands for the prefix, because the size of a result is limited.
    pub(super) variables: BTreeMap<String, String>,
}

/// Links the `mosec` of `python` into a conda environment, and runs its activation scripts.
pub(super) async fn activate(
    env: &Launcher,
    python: &str,
    prefix: &Path,
    has_workers: bool,
) -> Result<Activated, String> {
    /// The scripts only set variables, but the disk may be slow.
    const TIMEOUT: Duration = Duration::from_secs(120);
    let request = serde_json::json!({"activate": prefix.to_string_lossy(), "has_workers": has_workers});
    run(env, env.worker(python), &request, None, TIMEOUT).await
}

#[derive(Serialize)]
struct Request<'a> {
    #[serde(flatten)]
    requirements: &'a Requirements,
    target: Option<&'a Target<'a>>,
}

impl Requirements {
    /// Follows the references to local files. Installs nothing.
    ///
    /// # Errors
    ///
    /// Returns a message if `python` does not run, or if a file is missing or invalid.
    pub async fn inspect(&self, env: &InheritedEnv, python: &str) -> Result<RequirementInputs, String> {
        let launcher = Launcher {
            env: env.clone(),
            sandbox: None,
        };
        self.inspect_with(&launcher, python).await
    }

    /// Like [`Requirements::inspect`], but in the sandbox of `env` if it has one.
    pub(super) async fn inspect_with(
        &self,
        env: &Launcher,
        python: &str,
    ) -> Result<RequirementInputs, String> {
        /// Enough to hash the wheels of the largest bundle on a slow disk.
        const TIMEOUT: Duration = Duration::from_secs(300);
        self.run(env, python, None, TIMEOUT).await
    }

    /// Creates an environment, and installs the requirements.
    pub(super) async fn install(
        &self,
        env: &Launcher,
        python: &str,
        target: &Target<'_>,
    ) -> Result<Installed, String> {
        /// Enough for several gigabytes of packages over a slow network. Deployments usually time out earlier.
        const TIMEOUT: Duration = Duration::from_secs(1800);
        self.run(env, python, Some(target), TIMEOUT).await
    }

    async fn run<T: DeserializeOwned>(
        &self,
        env: &Launcher,
        python: &str,
        target: Option<&Target<'_>>,
        timeout: Duration,
    ) -> Result<T, String> {
        let request = Request {
            requirements: self,
            target,
        };
        run(env, env.installer(python), &request, target, timeout).await
    }
}

async fn run<T: DeserializeOwned>(
    env: &Launcher,
    mut command: Command,
    request: &impl Serialize,
    target: Option<&Target<'_>>,
    timeout: Duration,
) -> Result<T, String> {
    let no_secrets = ProcessSecrets::default();
    let secrets = target.map_or(&no_secrets, |target| target.secrets);
    let python = command.as_std().get_program().display().to_string();
    add_program(&mut command, &MODULES, request)?;
    command
        // The agent may have been started in an environment of its own, which must not affect the new one.
        .env_remove("VIRTUAL_ENV")
        .env_remove("PYTHONHOME");
    secrets.add_to(&mut command);
    let observe = |output: &[u8]| {
        if let Some(target) = target {
            target.steps.handle_output(output);
        }
    };
    let result = run_and_observe(&mut command, timeout, &secrets.mask, observe).await?;
    match last_lines(&result.stderr) {
        // Packages of the interpreter may print something when it starts.
        _ if result.status.success() => {
            serde_json::from_str(result.stdout.lines().last().unwrap_or_default())
                .map_err(|error| format!("{python} returned no result: {error}"))
        }
        problem if problem.is_empty() => Err(format!("{python} ended with {}", result.status)),
        problem if env.sandbox.is_some() => Err(explain_denial(problem)),
        problem => Err(problem),
    }
}

/// Returns the end of a program's output, without passwords.
pub(super) fn last_lines(text: &str) -> String {
    let lines: Vec<_> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    let last = &lines[lines.len().saturating_sub(MAX_ERROR_LINES)..];
    hide_passwords(&last.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_contain_the_last_lines_of_the_output() {
        let text: String = (0..100).map(|line| format!("line {line}\n\n")).collect();
        let last = last_lines(&text);
        assert!(
            last.starts_with("line 88\n") && last.ends_with("\nline 99"),
            "{last}"
        );
        assert_eq!(last_lines(""), "");
        assert_eq!(last_lines("no http://a:b@h/x\n"), "no http://****@h/x");
    }
}
