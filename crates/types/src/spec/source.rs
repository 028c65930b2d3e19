//! Location and requirements of a pipeline's Python code.

use serde::{Deserialize, Serialize};

use super::{PipelineSpec, Problems, conda};
use crate::id::BundleId;
use crate::spec::requirements::{hide_passwords, refers_to_file};

/// Maximum number of requirements. Enough for the output of `pip freeze` for a large service, and small enough for
/// the Raft log.
pub const MAX_REQUIREMENTS: usize = 512;
/// Maximum length of one requirement.
pub const MAX_REQUIREMENT_BYTES: usize = 512;

/// Location of a pipeline's Python code, and how worker processes load it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PythonSource {
    /// Working directory of the workers and first entry of their `sys.path`.
    ///
    /// Without a `bundle`, an absolute path that exists on each node. With a `bundle`, a path relative to the
    /// bundle's root. An empty path is the root itself.
    pub dir: String,
    /// Script, relative to `dir`, that defines the worker classes of the module `__main__`.
    ///
    /// As with `multiprocessing`, workers import it under another name, so its `if __name__ == "__main__"`
    /// block does not run.
    #[serde(default)]
    pub main: Option<String>,
    /// `sys.argv[1:]` of the workers.
    #[serde(default)]
    pub argv: Vec<String>,
    /// Python interpreter. If `None`, the node's default.
    #[serde(default)]
    pub python: Option<String>,
    /// Bundle that contains the code. If `None`, the code must already be on each node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundle: Option<BundleId>,
    /// Packages to install on each node, as lines of a requirements file in `dir`. If `-r` names a `pyproject.toml` or
    /// `uv.lock`, it is the only requirement.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub requirements: Vec<String>,
    /// Conda packages to install on each node, and lines with [`conda::CHANNEL`]. Or one line with [`conda::FILE`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conda: Vec<String>,
}

impl PipelineSpec {
    /// Returns whether a stage is not an engine, so that the pipeline's interpreter must import `mosec`.
    pub fn has_workers(&self) -> bool {
        self.stages.iter().any(|stage| stage.engine.is_none())
    }
}

impl PythonSource {
    /// Returns whether the requirements refer to files in a way that earlier releases reject.
    pub fn has_requirement_files(&self) -> bool {
        self.requirements.iter().any(|line| refers_to_file(line))
    }

    /// Returns whether nodes create an environment for this code.
    pub fn has_packages(&self) -> bool {
        !self.requirements.is_empty() || !self.conda.is_empty()
    }

    /// Returns the file that lists the conda packages.
    pub fn conda_file(&self) -> Option<&str> {
        self.conda.iter().find_map(|line| line.strip_prefix(conda::FILE))
    }

    fn validate_conda(&self, has_workers: bool, problems: &mut Problems) {
        if let Some(python) = &self.python {
            problems.check(self.conda.is_empty(), "source.conda", || {
                format!("has its own interpreter, but `python` is {python:?}: remove that, and list a package such as python=3.12")
            });
        }
        let (lines, max) = (
            self.conda.len(),
            self.conda_file().map_or(MAX_REQUIREMENTS, |_| 1),
        );
        problems.check(lines <= max, "source.conda", || {
            format!("expected one file or at most {MAX_REQUIREMENTS} packages, found {lines} lines: name only a lock file")
        });
        for (index, line) in self.conda.iter().enumerate().take(max) {
            if let Err(problem) = check_requirement(line).and_then(|()| conda::check_line(line, has_workers))
            {
                problems.check(false, &format!("source.conda[{index}]"), || problem);
            }
        }
    }

    pub(super) fn validate(&self, has_workers: bool, problems: &mut Problems) {
        self.validate_conda(has_workers, problems);
        let dir = &self.dir;
        if self.bundle.is_some() {
            let inside = !dir.starts_with('/') && dir.split('/').all(|part| part != "..");
            problems.check(inside, "source.dir", || {
                format!("expected a path inside the bundle, found {dir:?}")
            });
        } else {
            problems.check(dir.starts_with('/'), "source.dir", || {
                format!("expected an absolute path, found {dir:?}")
            });
        }
        let lines = self.requirements.len();
        problems.check(lines <= MAX_REQUIREMENTS, "source.requirements", || {
            format!("expected at most {MAX_REQUIREMENTS} lines, found {lines}")
        });
        for (index, line) in self.requirements.iter().enumerate() {
            if let Err(problem) = check_requirement(line) {
                problems.check(false, &format!("source.requirements[{index}]"), || problem);
            }
        }
    }
}

/// Checks one line of a requirements file.
///
/// # Errors
///
/// Returns a description of the problem.
pub fn check_requirement(line: &str) -> Result<(), String> {
    let is_one_line = !line.trim().is_empty() && !line.chars().any(char::is_control);
    if !is_one_line || line.len() > MAX_REQUIREMENT_BYTES {
        return Err(format!(
            "expected one non-empty line of at most {MAX_REQUIREMENT_BYTES} bytes, found {:?}",
            hide_passwords(line)
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::tests::spec;
    use super::*;

    #[test]
    fn directories_outside_the_bundle_are_rejected() {
        let validate_dir = |dir: &str| {
            let mut spec = spec();
            spec.source.bundle = Some(BundleId::from_digest([7; 32]));
            spec.source.dir = dir.into();
            spec.validate().map_err(|error| error.path)
        };
        for good in ["", "src", "src/service", "..hidden"] {
            assert_eq!(validate_dir(good), Ok(()), "{good}");
        }
        for bad in ["/srv/echo", "..", "src/../../x"] {
            assert_eq!(validate_dir(bad), Err("source.dir".into()), "{bad}");
        }
    }

    #[test]
    fn a_requirement_is_one_line() {
        for good in [
            "numpy",
            "torch>=2.5 ; python_version < '3.13'",
            "--extra-index-url=x",
            "--no-index",
            "a[b]==1 --hash=sha256:00",
            "-r other.txt",
        ] {
            assert_eq!(check_requirement(good), Ok(()), "{good}");
        }
        for bad in ["", " ", "a\nb"] {
            assert!(check_requirement(bad).is_err(), "{bad:?} should be rejected");
        }
        let mut spec = spec();
        spec.source.requirements = vec!["numpy".into(), "".into()];
        assert_eq!(spec.validate().unwrap_err().path, "source.requirements[1]");
    }
}
