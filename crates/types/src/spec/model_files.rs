//! Files of a model that a node provides before it starts a replica: from the Hugging Face Hub (ADR 49), from the
//! machine that deploys (ADR 63), or from a URL (ADR 64).

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{PipelineSpec, Problems};
use crate::id::BundleId;
use crate::text::first_bytes;

/// Maximum number of repositories of a stage. A node checks each one at each start.
pub const MAX_MODEL_REPOS: usize = 32;
/// Maximum number of patterns in `include`, and in `exclude`. The downloader gets them in one variable.
pub const MAX_FILE_PATTERNS: usize = 64;
/// Maximum length of a name or pattern. Names become file names, which have at most 255 bytes.
const MAX_TEXT_BYTES: usize = 200;
/// Maximum length of a path or URL. Neither becomes a file name.
const MAX_LOCATION_BYTES: usize = 4096;

/// The place from which files come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModelKind {
    Hub,
    /// `mosectl` uploads the files to the control plane.
    Path,
    S3,
    /// One file, with or without TLS.
    Http,
}

/// Files from one place. Exactly one of `repo`, `path` and `url` is not empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModelFiles {
    /// Name on the hub, such as `Qwen/Qwen3-8B`. Other types than models have the prefix of their URL, such as `kernels/`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub repo: String,
    /// File or directory on the machine that deploys, absolute or relative to the source. In a cluster, it is only a name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// `s3://BUCKET/PREFIX`, or the URL of one file.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub url: String,
    /// Hash of the file of [`ModelKind::Http`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub sha256: String,
    /// SHA-256 of the list of the files in a path or in S3. Empty until `mosectl` has listed them.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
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
    pub fn kind(&self) -> ModelKind {
        match self.url.as_str() {
            "" if self.path.is_empty() => ModelKind::Hub,
            "" => ModelKind::Path,
            url if url.starts_with("s3://") => ModelKind::S3,
            _ => ModelKind::Http,
        }
    }

    /// Returns the repository, path or URL. Omits a query, because it may contain a signature.
    pub fn name(&self) -> &str {
        match self.kind() {
            ModelKind::Hub => &self.repo,
            ModelKind::Path => &self.path,
            ModelKind::S3 => &self.url,
            ModelKind::Http => self.url.split_once('?').map_or(&self.url, |(name, _)| name),
        }
    }

    /// Returns the hexadecimal digits that identify the content. Empty if it is not pinned yet.
    pub fn pin(&self) -> &str {
        self.pin_with_key().1
    }

    /// Returns the name of the field that has the [pin](Self::pin), and its value.
    pub fn pin_with_key(&self) -> (&'static str, &str) {
        match self.kind() {
            ModelKind::Hub => ("commit", &self.commit),
            ModelKind::Path | ModelKind::S3 => ("digest", &self.digest),
            ModelKind::Http => ("sha256", &self.sha256),
        }
    }

    /// Returns the ID under which the control plane stores the list of the files of a pinned path.
    pub fn list_id(&self) -> Option<BundleId> {
        (self.kind() == ModelKind::Path).then(|| self.digest.parse().ok())?
    }

    /// Returns `revision` if it is a whole commit, so that the hub does not have to resolve it.
    pub fn given_commit(&self) -> Option<&str> {
        self.revision.as_deref().filter(|text| is_commit(text))
    }

    /// Returns the type as the hub's URLs have it, such as `models`, and the name without it.
    pub fn type_and_name(&self) -> (&str, &str) {
        split_type(&self.repo)
    }

    /// Checks that the keys belong to one kind.
    fn validate_keys(&self, at: &str, problems: &mut Problems) {
        use ModelKind::{Http, Hub, Path, S3};
        let kind = self.kind();
        let keys: [(_, _, &[_]); 8] = [
            ("repo", self.repo.is_empty(), &[Hub]),
            ("path", self.path.is_empty(), &[Path]),
            ("revision", self.revision.is_none(), &[Hub]),
            ("commit", self.commit.is_empty(), &[Hub]),
            ("sha256", self.sha256.is_empty(), &[Http]),
            ("digest", self.digest.is_empty(), &[Path, S3]),
            ("include", self.include.is_empty(), &[Hub, Path, S3]),
            ("exclude", self.exclude.is_empty(), &[Hub, Path, S3]),
        ];
        let place = match kind {
            Hub => "`repo`",
            Path => "`path`",
            S3 => "a `url` of S3",
            Http => "the `url` of one file",
        };
        for (key, is_absent, kinds) in keys {
            problems.check(is_absent || kinds.contains(&kind), &format!("{at}.{key}"), || {
                format!("cannot be combined with {place}: remove it")
            });
        }
    }

    /// Returns the key and the problem if the path or URL is invalid.
    fn location_problem(&self) -> Option<(&'static str, String)> {
        let (kind, name) = (self.kind(), self.name());
        let (key, text) = match kind {
            ModelKind::Hub => return None,
            ModelKind::Path => ("path", &self.path),
            ModelKind::S3 | ModelKind::Http => ("url", &self.url),
        };
        let (scheme, rest) = name.split_once("://").unwrap_or_default();
        let host = rest.split('/').next().unwrap_or_default();
        let is_url = match scheme {
            "s3" => host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)),
            "http" | "https" => !text.contains(' '),
            _ => false,
        };
        let problem = match kind {
            _ if text.len() > MAX_LOCATION_BYTES => {
                format!(
                    "expected at most {MAX_LOCATION_BYTES} bytes, found {}",
                    text.len()
                )
            }
            _ if host.contains('@') => {
                "contains a user or password, which all viewers could read: remove it".into()
            }
            _ if text.contains(char::is_control) => format!("expected no control characters, found {name:?}"),
            ModelKind::Path if scheme.is_empty() => return None,
            ModelKind::Path => format!("expected a file or directory, found {name:?}: use the key `url`"),
            _ if matches!(scheme, "gs" | "gcs") => format!(
                "expected s3:// or https://, found {name:?}: write \"s3://{rest}\", and set AWS_ENDPOINT_URL to \
                 https://storage.googleapis.com in `env`, with an HMAC key for a private bucket"
            ),
            _ if scheme == "hf" => {
                format!("expected s3:// or https://, found {name:?}: for the hub, use the key `repo`")
            }
            _ if !matches!(scheme, "" | "file" | "s3" | "http" | "https") => format!(
                "expected s3:// or https://, found {name:?}: use s3:// with AWS_ENDPOINT_URL in `env` if the store has \
                 this API, or else the https:// URL of each file"
            ),
            _ if scheme.starts_with("http") && !is_url => {
                format!("expected no spaces in the URL {name:?}: write %20")
            }
            _ if !is_url || host.is_empty() => format!(
                "expected s3://BUCKET/PREFIX/ or https://HOST/FILE, found {name:?}: for local files, use the key `path`"
            ),
            ModelKind::Http if self.sha256.is_empty() => {
                "needs the key `sha256`: add the hash that `sha256sum` prints for the file".into()
            }
            _ => return None,
        };
        Some((key, problem))
    }

    fn validate(&self, at: &str, problems: &mut Problems) {
        match self.location_problem() {
            Some((key, problem)) => problems.check(false, &format!("{at}.{key}"), || problem),
            None => self.validate_keys(at, problems),
        }
        let mut check = |key: &str, text: &str, is_valid: fn(&str) -> bool, expected: &str| {
            let (at, length) = (format!("{at}.{key}"), text.len());
            problems.check(length <= MAX_TEXT_BYTES && is_valid(text), &at, || match length {
                ..=MAX_TEXT_BYTES => format!("expected {expected}, found {text:?}"),
                _ => format!("expected at most {MAX_TEXT_BYTES} bytes, found {length}"),
            });
        };
        if self.kind() == ModelKind::Hub {
            let expected = "{path: ...}, {url: ...} or a name on the hub, such as Qwen/Qwen3-8B";
            check("repo", &self.repo, is_repo, expected);
        }
        for (key, hash) in [("sha256", &self.sha256), ("digest", &self.digest)] {
            let is_valid = |text: &str| text.is_empty() || text.parse::<BundleId>().is_ok();
            check(key, hash, is_valid, "64 lower-case hexadecimal digits");
        }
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

impl PipelineSpec {
    /// Returns the `model_files` of all stages.
    pub fn model_files(&self) -> impl Iterator<Item = &ModelFiles> {
        self.stages.iter().flat_map(|stage| &stage.model_files)
    }

    /// Returns the [lists](ModelFiles::list_id) of all uploaded model files.
    pub fn file_lists(&self) -> BTreeSet<BundleId> {
        self.model_files().filter_map(ModelFiles::list_id).collect()
    }
}

/// Example: `Qwen/Qwen3-8B@0123456789ab`.
impl fmt::Display for ModelFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = match self.pin() {
            "" if self.kind() != ModelKind::Hub => return f.write_str(self.name()),
            "" => self.revision.as_deref().unwrap_or("main"),
            pin => first_bytes(pin, 12),
        };
        write!(f, "{}@{version}", self.name())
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
    let uses_hub = models.iter().any(|model| model.kind() == ModelKind::Hub);
    problems.check(!uses_hub || !sets_endpoint, at, || {
        "cannot use HF_ENDPOINT from `env`, because pipelines share these files: set it for mosectl and the agents"
            .into()
    });
    for (index, model) in models.iter().enumerate().take(MAX_MODEL_REPOS) {
        let at = format!("{at}[{index}]");
        model.validate(&at, problems);
        let is_first = models[..index]
            .iter()
            .all(|other| [&other.repo, &other.path, &other.url] != [&model.repo, &model.path, &model.url]);
        problems.check(is_first, &at, || {
            let name = first_bytes(model.name(), MAX_TEXT_BYTES);
            format!("expected each repository, path and URL once, found {name:?} again: merge the entries")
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
