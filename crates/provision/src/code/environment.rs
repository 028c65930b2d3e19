//! Virtual environments and conda environments with the packages of a service.
//!
//! Environments are created at their final path, because the programs in their `bin` contain it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mosec_types::spec::conda;
use rustix::fs::{Mode, OFlags};
use serde::Deserialize;

use super::installer::{Requirements, Target, last_lines};
use super::program::run_program;
use super::progress::StepReport;
use super::{CodeError, disk};
use crate::isolation::Launcher;
use crate::secrets::{ProcessSecrets, StageSecrets};

/// Time limit for programs that only print information. Starting an interpreter from a slow disk can take seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Python code that prints the fields of an [`Interpreter`]. That of an engine may be too old for the option `-P`.
const INSPECTION: &str = "import sys
sys.path[:] = filter(None, sys.path)
import json, os, site
init = None
if sys.version_info >= (3, 11):
    from importlib.util import find_spec
    init = getattr(find_spec('mosec'), 'origin', None)
has_mosec = bool(init) and os.path.exists(os.path.dirname(init) + '/runner.py')
sites = site.getsitepackages() + ([site.getusersitepackages()] if site.ENABLE_USER_SITE else [])
print(json.dumps({'executable': sys.executable, 'version': sys.version, 'sites': sites,
    'minor': sys.version_info[1], 'has_mosec': has_mosec}))";
/// File in an environment with the hash of its build variables. It is missing if they had no effect.
const VARIABLES_FILE: &str = "build-variables";

/// A Python interpreter and the directories with its packages.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Interpreter {
    pub(super) executable: String,
    version: String,
    sites: Vec<String>,
    pub(super) minor: u32,
    pub(super) has_mosec: bool,
}

impl Interpreter {
    /// Runs an interpreter to inspect it. The result is not cached, because the interpreter may be upgraded at any time.
    pub(crate) async fn inspect(env: &Launcher, python: &str) -> Result<Self, CodeError> {
        let error = |problem| CodeError::Interpreter {
            python: python.to_owned(),
            problem,
        };
        let mut command = env.installer(python);
        let result = run_program(command.args(["-c", INSPECTION]), QUERY_TIMEOUT).await;
        let result = result.map_err(error)?;
        if !result.status.success() {
            return Err(error(last_lines(&result.stderr)));
        }
        serde_json::from_str(&result.stdout).map_err(|invalid| error(invalid.to_string()))
    }

    /// Returns the name of the environment for this interpreter and these requirements.
    pub(crate) fn environment_name(&self, requirements: &[String]) -> String {
        let parts = [&self.executable, &self.version].into_iter();
        let parts = parts
            .chain(&self.sites)
            .chain([const { &String::new() }])
            .chain(requirements);
        // The debug format escapes line breaks, so that different parts never result in the same text.
        let text: String = parts.map(|part| format!("{part:?}\n")).collect();
        mosec_bundle::id_of(text.as_bytes()).to_string()
    }
}

/// Everything that is needed to create an environment.
#[derive(Clone)]
pub(super) struct Recipe {
    pub(super) base: Interpreter,
    /// The interpreter that runs the installer.
    pub(super) installer: String,
    pub(super) requirements: Requirements,
    /// The version of CUDA for which conda's solver selects builds.
    pub(super) cuda_version: Option<String>,
    /// Variables of the service for builds.
    pub(super) variables: BTreeMap<String, String>,
    /// The secrets that the installer needs.
    pub(super) secrets: StageSecrets,
    /// Directory of the unpacked bundle.
    pub(super) bundle_dir: Option<PathBuf>,
}

impl Recipe {
    /// Returns the name of the environment. `parts`: everything else that has an effect on it.
    pub(super) fn name(&self, parts: &[String]) -> String {
        match &self.requirements.conda[..] {
            [] => self.base.environment_name(parts),
            // It has its own interpreter, and so stays valid if that of the node moves.
            conda => {
                mosec_bundle::id_of(format!("{:?}", (self.base.minor, conda, parts)).as_bytes()).to_string()
            }
        }
    }

    /// Returns the same recipe for each earlier version of CUDA, the latest first, and then for a node without a driver.
    pub(super) fn for_earlier_drivers(&self) -> Vec<Self> {
        const OLDEST_MAJOR: u8 = 11;
        let parse = |version: &str| {
            let (major, minor) = version.split_once('.').unwrap_or((version, "0"));
            major.parse::<u8>().ok().zip(minor.parse::<u8>().ok())
        };
        let Some(version) = &self.cuda_version else {
            return Vec::new();
        };
        let current = parse(version).unwrap_or_default();
        let all = (OLDEST_MAJOR..=current.0).flat_map(|major| (0..10).map(move |minor| (major, minor)));
        let earlier = all.filter(|version| *version < current).rev();
        let versions = earlier.map(|(major, minor)| Some(format!("{major}.{minor}")));
        let with_version = |cuda_version| Self {
            cuda_version,
            ..self.clone()
        };
        versions.chain([None]).map(with_version).collect()
    }

    /// Returns a hash of the build variables.
    pub(super) fn variables_id(&self) -> String {
        mosec_bundle::id_of(format!("{:?}", self.variables).as_bytes()).to_string()
    }

    /// Returns whether the environment in `path` depends on build variables that differ from these.
    pub(super) fn has_other_variables(&self, path: &Path) -> bool {
        // The pipeline can replace the file with a link or a pipe.
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let Ok(file) = rustix::fs::open(path.join(VARIABLES_FILE), flags, Mode::empty()) else {
            return false;
        };
        let (expected, mut found) = (self.variables_id(), String::new());
        let read = File::from(file)
            .take(expected.len() as u64)
            .read_to_string(&mut found);
        read.is_ok() && found != expected
    }

    /// Creates the environment in `path`. Uses uv if it is on `PATH`, otherwise pip.
    pub(super) async fn create(
        &self,
        env: &Launcher,
        path: &Path,
        cache: Option<&Path>,
        secrets: &ProcessSecrets,
        steps: &StepReport,
    ) -> Result<(), CodeError> {
        let tool = if has_uv(env).await { "uv" } else { "pip" };
        let requirements = self.requirements.lines.len();
        tracing::info!(path = %path.display(), tool, requirements, "creating a Python environment");
        let target = Target {
            path,
            tool,
            python: Some(&*self.base.executable).filter(|base| *base != self.installer),
            sites: &self.base.sites,
            cache,
            cuda_version: self.cuda_version.as_deref(),
            variables: &self.variables,
            secrets,
            steps,
        };
        let installed = self.requirements.install(env, &self.installer, &target).await;
        let installed = installed.map_err(|mut problem| {
            problem.extend(conda::hint(&problem).map(|hint| format!("; help: {hint}")));
            match self.requirements.conda.is_empty() {
                true => CodeError::Requirements { tool, problem },
                false => CodeError::Conda(problem),
            }
        })?;
        let variables_id = installed.uses_variables.then(|| self.variables_id());
        steps.set("writing to disk");
        disk::run(path, move |path| finish(path, variables_id)).await?;
        tracing::info!(path = %path.display(), tool, "Python environment is ready");
        Ok(())
    }
}

/// Records the build variables of an environment, and makes it survive a power failure.
fn finish(path: &Path, variables_id: Option<String>) -> std::io::Result<()> {
    if let Some(id) = variables_id {
        // Does not follow a link that a build has left.
        File::create_new(path.join(VARIABLES_FILE))?.write_all(id.as_bytes())?;
    }
    // Installers sync nothing, and write too many files to sync each.
    mosec_os::host::sync_file_system(&File::open(path)?)
}

async fn has_uv(env: &Launcher) -> bool {
    let result = run_program(env.installer("uv").arg("--version"), QUERY_TIMEOUT).await;
    result.is_ok_and(|result| result.status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_an_environment_depends_on_the_interpreter_and_all_requirements() {
        let base = Interpreter {
            executable: "/usr/bin/python3".into(),
            version: "3.11".into(),
            sites: vec!["/usr/lib/a".into()],
            minor: 11,
            has_mosec: true,
        };
        let lines = |lines: &[&str]| lines.iter().map(|&line| line.to_owned()).collect::<Vec<_>>();
        let name = base.environment_name(&lines(&["a", "b"]));
        assert_eq!(name, base.clone().environment_name(&lines(&["a", "b"])));
        let upgraded = Interpreter {
            version: "3.12".into(),
            ..base.clone()
        };
        let others = [
            base.environment_name(&lines(&["b", "a"])),
            base.environment_name(&lines(&["a\nb"])),
            base.environment_name(&lines(&["a"])),
            upgraded.environment_name(&lines(&["a", "b"])),
        ];
        assert!(others.iter().all(|other| *other != name));
    }
}
