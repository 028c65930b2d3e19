//! Files from the Hugging Face Hub that a node provides before it starts a replica (ADR 49).

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Problems;
use crate::text::first_bytes;

/// Maximum number of repositories of a stage. A node checks each one at each start.
pub const MAX_MODEL_REPOS: usize = 32;
/// Maximum number of patterns in `include`, and in `exclude`. The downloader gets them in one variable.
pub const MAX_FILE_PATTERNS: usize = 64;
/// Maximum length of a name or pattern. Names become file names, which have at most 255 bytes.
const MAX_TEXT_BYTES: usize = 200;

/// Files of one repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModelFiles {
    /// Name on the hub, such as `Qwen/Qwen3-8B`. Other types than models have the prefix of their URL, such as `kernels/`.
    pub repo: String,
    /// Branch, tag or commit. `None` means `main`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// The commit of `revision` at the time of the deployment. Empty until `mosectl` has found it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub commit: String,
    /// Patterns of the paths to download. Empty for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub include: Vec<String>,
    /// Patterns of the paths to leave out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
}

impl ModelFiles {
    /// Returns `revision` if it is a whole commit, so that the hub does not have to resolve it.
    pub fn given_commit(&self) -> Option<&str> {
        self.revision.as_deref().filter(|text| is_commit(text))
    }

    /// Returns the type as the hub's URLs have it, such as `models`, and the name without it.
    pub fn type_and_name(&self) -> (&str, &str) {
        split_type(&self.repo)
    }

    fn validate(&self, at: &str, problems: &mut Problems) {
        let mut check = |key: &str, text: &str, is_valid: fn(&str) -> bool, expected: &str| {
            let (at, length) = (format!("{at}.{key}"), text.len());
            problems.check(length <= MAX_TEXT_BYTES && is_valid(text), &at, || match length {
                ..=MAX_TEXT_BYTES => format!("expected {expected}, found {text:?}"),
                _ => format!("expected at most {MAX_TEXT_BYTES} bytes, found {length}"),
            });
        };
        check(
            "repo",
            &self.repo,
            is_repo,
            "a name on the hub, such as Qwen/Qwen3-8B",
        );
        if let Some(revision) = &self.revision {
            check("revision", revision, is_relative_path, "a branch, tag or commit");
        }
        if !self.commit.is_empty() {
            check("commit", &self.commit, is_commit, "40 hexadecimal digits");
        }
        let lists = [("include", &self.include), ("exclude", &self.exclude)];
        for (key, patterns) in lists {
            for pattern in patterns.iter().take(MAX_FILE_PATTERNS) {
                check(
                    key,
                    pattern,
                    is_pattern,
                    "a pattern such as \"*.json\" or \"onnx/\"",
                );
            }
        }
        for (key, patterns) in lists {
            problems.check(
                patterns.len() <= MAX_FILE_PATTERNS,
                &format!("{at}.{key}"),
                || {
                    format!(
                        "expected at most {MAX_FILE_PATTERNS} patterns, found {}",
                        patterns.len()
                    )
                },
            );
        }
    }
}

/// Example: `Qwen/Qwen3-8B@0123456789ab`.
impl fmt::Display for ModelFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = match self.commit.as_str() {
            "" => self.revision.as_deref().unwrap_or("main"),
            commit => first_bytes(commit, 12),
        };
        write!(f, "{}@{version}", self.repo)
    }
}

/// `sets_endpoint`: whether the stage has the variable `HF_ENDPOINT`.
pub(super) fn validate(models: &[ModelFiles], sets_endpoint: bool, at: &str, problems: &mut Problems) {
    problems.check(models.len() <= MAX_MODEL_REPOS, at, || {
        format!(
            "expected at most {MAX_MODEL_REPOS} repositories, found {}",
            models.len()
        )
    });
    // The token of the stage would go to another hub than its author expects.
    problems.check(models.is_empty() || !sets_endpoint, at, || {
        "cannot use HF_ENDPOINT from `env`, because pipelines share these files: set it for mosectl and the agents"
            .into()
    });
    for (index, model) in models.iter().enumerate().take(MAX_MODEL_REPOS) {
        let at = format!("{at}[{index}]");
        model.validate(&at, problems);
        let is_first = models[..index].iter().all(|other| other.repo != model.repo);
        problems.check(is_first, &at, || {
            let repo = first_bytes(&model.repo, MAX_TEXT_BYTES);
            format!("expected each repository once, found {repo:?} again: merge the entries")
        });
    }
}

fn is_commit(text: &str) -> bool {
    text.len() == 40 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

fn split_type(repo: &str) -> (&str, &str) {
    match repo.split_once('/') {
        Some((kind @ ("kernels" | "datasets" | "spaces"), name)) if name.contains('/') => (kind, name),
        _ => ("models", repo),
    }
}

/// The cache writes `--` for the slash, so a name must not contain it.
fn is_repo(text: &str) -> bool {
    let is_edge = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_name = |part: &str| {
        part.starts_with(is_edge)
            && part.ends_with(is_edge)
            && part.chars().all(|c| is_edge(c) || "-.".contains(c))
    };
    split_type(text).1.splitn(2, '/').all(is_name) && !text.contains("--")
}

fn is_pattern(text: &str) -> bool {
    is_relative_path(text.strip_suffix('/').unwrap_or(text))
}

fn is_relative_path(text: &str) -> bool {
    !text.contains(|c: char| c.is_control() || c == '\\')
        && text.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_types_than_models_are_hidden_from_earlier_releases() {
        for (repo, count) in [("a/b", 0), ("datasets/b", 0), ("datasets/a/b", 1)] {
            let mut stage = crate::StageSpec::new("a", "m", "A");
            stage.model_files = vec![ModelFiles {
                repo: repo.into(),
                ..ModelFiles::default()
            }];
            let spec = crate::PipelineSpec::new(
                "p".parse().unwrap(),
                crate::spec::PythonSource::default(),
                vec![stage],
            );
            assert_eq!(
                crate::feature::Feature::names_required_by(&spec).len(),
                count,
                "{repo}"
            );
        }
    }

    #[test]
    fn names_that_could_leave_the_cache_or_change_a_url_are_invalid() {
        for repo in [
            "gpt2",
            "Qwen/Qwen2.5-0.5B",
            "timm/resnet18.a1_in1k",
            "kernels/a/b",
        ] {
            assert!(is_repo(repo), "{repo}");
        }
        for repo in [
            "",
            "../a",
            "/a",
            "a/",
            "a/b/c",
            "kernels/../a",
            "spaces/a/b/c",
            "a--b",
            "a-/b",
            "a/b?c",
            "a/b:Q4",
            "hf://a/b",
        ] {
            assert!(!is_repo(repo), "{repo}");
        }
        assert!(is_relative_path("refs/pr/1") && is_pattern("onnx/"));
        for path in ["", "/a", "a/../../b", "./a", "a\n", "a\\b"] {
            assert!(!is_pattern(path), "{path}");
        }
    }
}
