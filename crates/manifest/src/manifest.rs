//! Parses a manifest, and keeps the positions of its keys for later errors.

use std::path::Path;
use std::time::Duration;

use mosec_types::spec::InvalidSpec;
use mosec_types::{PipelineSpec, StageSpec};

use crate::draft::Draft;
use crate::hints::{advice, unknown_keys};
use crate::problem::{ManifestError, Problem};
use crate::read::{FromNode as _, Reader};
use crate::yaml::{Node, Position, Value};
use crate::{keys, timeout, warnings, yaml};

/// A valid manifest, converted to a specification.
#[derive(Debug)]
pub struct Manifest {
    /// Specification of the pipeline. Properties that depend on the worker classes, such as content types, still have
    /// their defaults.
    pub spec: PipelineSpec,
    /// File with the Python requirements, relative to the source directory. `spec` does not contain them yet.
    pub requirements_file: Option<String>,
    /// Lines about values that are probably mistakes.
    pub warnings: Vec<String>,
    file: String,
    tree: Node,
}

impl Manifest {
    /// Parses `text`, the content of `file`.
    ///
    /// `base_dir`: absolute path to which relative paths in the manifest refer.
    ///
    /// # Errors
    ///
    /// Returns all mistakes in the manifest.
    pub fn parse(text: &str, file: &str, base_dir: &Path) -> Result<Self, ManifestError> {
        Self::parse_text(text, file, base_dir).map_err(|mut error| {
            let hint = yaml::find_unusual_space(text).map(|(line, space)| {
                let code = u32::from(space);
                format!("{file}:{line}: YAML does not take U+{code:04X} as a space: replace it with a normal space")
            });
            error.warnings.extend(hint);
            error
        })
    }

    fn parse_text(text: &str, file: &str, base_dir: &Path) -> Result<Self, ManifestError> {
        let (tree, syntax_warnings) = Node::parse(text)
            .map_err(|error| ManifestError::single(file, "", error.position, error.message))?;
        if tree.value == Value::Null {
            return Err(ManifestError::single(
                file,
                "",
                None,
                format!("empty, expected the keys {}", keys::pipeline().join(", ")),
            ));
        }
        if let Some(position) = tree.find_char(mosec_files::text::UNREADABLE) {
            let problem =
                "the value is not UTF-8 but an encoding such as Windows-1252: save the file as UTF-8";
            return Err(ManifestError::single(file, "", position, problem));
        }
        Self::from_tree(tree, &syntax_warnings, file, base_dir)
    }

    pub(crate) fn from_tree(
        tree: Node,
        syntax_warnings: &[(Position, &str)],
        file: &str,
        base_dir: &Path,
    ) -> Result<Self, ManifestError> {
        let mut reader = Reader::new(unknown_keys::explain);
        let draft = Draft::read(&mut reader, "", &tree);
        let requirements_file = draft
            .as_ref()
            .and_then(Draft::requirements_file)
            .map(str::to_owned);
        let spec = draft.and_then(|draft| draft.into_spec(&mut reader, &tree, base_dir));
        let invalid = spec.as_ref().map(PipelineSpec::problems_for_cluster);
        for InvalidSpec { path, problem } in invalid.unwrap_or_default() {
            if reader.is_full() {
                break;
            }
            let key = manifest_key(&path);
            // If the manifest has no stages, its routes have none either. Do not report this as another mistake.
            let has_no_stages = spec.as_ref().is_some_and(|spec| spec.stages.is_empty());
            let is_redundant =
                is_consequence(&reader.problems, &key) || (has_no_stages && key.ends_with("].stages"));
            if !is_redundant {
                let position = tree.closest_node(&key).position;
                reader.record(key, position, problem);
            }
        }
        for problem in &mut reader.problems {
            advice::add_to(problem, &tree);
        }
        let warnings = warnings::find(&tree, syntax_warnings)
            .iter()
            .map(|warning| warning.describe(file))
            .collect();
        match spec {
            Some(spec) if reader.problems.is_empty() => Ok(Self {
                spec,
                requirements_file,
                warnings,
                file: file.to_owned(),
                tree,
            }),
            _ => Err(ManifestError {
                warnings,
                ..ManifestError::new(file, reader.problems)
            }),
        }
    }

    /// Returns the stages without an engine.
    pub fn worker_stages(&self) -> Vec<&StageSpec> {
        let stages = self.spec.stages.iter();
        stages.filter(|stage| stage.engine.is_none()).collect()
    }

    /// Creates an error about keys, such as `stages[1].worker`.
    pub fn key_errors(&self, problems: impl IntoIterator<Item = (String, String)>) -> ManifestError {
        let problem = |(key, message): (String, String)| Problem {
            position: self.tree.closest_node(&key).position,
            key,
            message,
        };
        ManifestError::new(&self.file, problems.into_iter().map(problem).collect())
    }

    /// Returns the timeout of the pipeline. `spec`: its specification with the properties of the worker classes.
    pub fn request_timeout(&self, spec: &PipelineSpec) -> Duration {
        timeout::request_timeout(spec, &self.tree)
    }
}

/// Returns whether a problem with `key` may be a consequence of a known problem, and should not be reported.
///
/// This is the case if the known problem is with the key itself, a part of it, or a key on which it depends.
fn is_consequence(known: &[Problem], key: &str) -> bool {
    let depends_on = match key.rsplit_once('.') {
        Some((stage, "env")) => Some(format!("{stage}.replicas")),
        Some((stage, "gpu_memory")) => Some(format!("{stage}.gpus")),
        Some((route, "strip")) => Some(format!("{route}.path")),
        _ => None,
    };
    known.iter().any(|known| {
        let rest = known.key.strip_prefix(key);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
            || depends_on.as_deref() == Some(known.key.as_str())
    })
}

/// Converts a path in the specification to the corresponding key of the manifest.
fn manifest_key(path: &str) -> String {
    let renamed: &[(&str, &str)] = &[
        ("max_request_bytes", "max_request_size"),
        ("source.dir", "source"),
        (".module", ".worker"),
        (".class", ".worker"),
        (".engine.command", ".engine"),
        (".engine.health", ".health"),
        (".engine.health_contains", ".health_contains"),
        (".engine.busy_status", ".busy_status"),
        (".engine.start_timeout", ".start_timeout"),
    ];
    // The path may end with an index, as in `source.requirements[1]`.
    if path.starts_with("source.requirements") || path.starts_with("source.conda") {
        return path.replacen("source.", "", 1);
    }
    let rename = |(from, to): &(&str, &str)| path.strip_suffix(from).map(|start| format!("{start}{to}"));
    renamed.iter().find_map(rename).unwrap_or_else(|| path.to_owned())
}
