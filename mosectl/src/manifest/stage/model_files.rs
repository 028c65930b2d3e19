//! Reads the key `model_files` of a stage.

use mosec_types::spec::{MAX_FILE_PATTERNS, MAX_MODEL_REPOS, ModelFiles};
use serde_json::json;

use crate::manifest::read::{FromNode, Names, Reader};
use crate::manifest::schema::{Key, map};
use crate::manifest::yaml::{Node, Value};

/// A list of repositories, or a single one without brackets.
pub(super) struct Repos(pub(super) Vec<ModelFiles>);

pub(super) fn schema() -> serde_json::Value {
    let repo = json!({"oneOf": [{"type": "string", "minLength": 1}, map(&keys(), &["repo"])]});
    let list = json!({"type": "array", "maxItems": MAX_MODEL_REPOS, "uniqueItems": true, "items": repo});
    json!({"oneOf": [repo, list]})
}

fn keys() -> Vec<Key> {
    let patterns = json!({
        "type": ["string", "array"],
        "minLength": 1,
        "maxItems": MAX_FILE_PATTERNS,
        "items": {"type": "string", "minLength": 1},
    });
    vec![
        Key::text("repo").help("Name on the Hugging Face Hub."),
        Key::text("revision")
            .with("default", "main")
            .help("Branch, tag or commit."),
        Key::new("include", patterns.clone())
            .help("Patterns of the files to download. The default is all files."),
        Key::new("exclude", patterns).help("Patterns of the files to leave out."),
    ]
}

impl FromNode for Repos {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        match &node.value {
            Value::List(_) => Vec::read(reader, path, node).map(Self),
            _ => ModelFiles::read(reader, path, node).map(|model| Self(vec![model])),
        }
    }
}

impl FromNode for ModelFiles {
    fn read(reader: &mut Reader, path: &str, node: &Node) -> Option<Self> {
        let mut model = Self::default();
        if let Value::Scalar(_) = node.value {
            model.repo = String::read(reader, path, node)?;
            return Some(model);
        }
        let fields = reader.fields(path, node, &keys())?;
        model.revision = reader.optional(&fields, "revision");
        let patterns = |key| {
            reader
                .optional(&fields, key)
                .map_or(Vec::new(), |Names(list)| list)
        };
        [model.include, model.exclude] = ["include", "exclude"].map(patterns);
        model.repo = reader.required(&fields, "repo", "a name on the hub, such as Qwen/Qwen3-8B")?;
        Some(model)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::manifest::Manifest;

    fn read(value: &str) -> Result<Vec<ModelFiles>, String> {
        let text = format!("pipeline: p\nstages:\n- name: a\n  worker: m:A\n  model_files: {value}\n");
        let manifest =
            Manifest::parse(&text, "p.yaml", Path::new("/srv")).map_err(|error| error.to_string())?;
        Ok(manifest.spec.stages[0].model_files.clone())
    }

    #[test]
    fn brackets_and_the_key_repo_are_optional() {
        for value in ["a/b", "[a/b]", "{repo: a/b}", "[{repo: a/b}]"] {
            assert_eq!(json!(read(value).unwrap()), json!([{"repo": "a/b"}]));
        }
        assert_eq!(
            json!(read("{repo: a, revision: v1, include: '*.json', exclude: [b/, c]}").unwrap()),
            json!([{"repo": "a", "revision": "v1", "include": ["*.json"], "exclude": ["b/", "c"]}])
        );
    }

    #[test]
    fn errors_have_the_line_and_the_value() {
        for (value, expected) in [
            ("hf://a/b", "such as Qwen/Qwen3-8B, found \"hf://a/b\""),
            ("[a/b@main]", r#"write {repo: "a/b", revision: "main"}"#),
            ("a/b@v1", r#"revision: "v1"}"#),
            ("[{repo: a/b@v1}]", r#"revision: "v1"}"#),
            ("{repo: a/b@v1}", r#"revision: "v1"}"#),
            ("{repo: a, local_dir: m}", "from $MOSEC_MODEL_DIR"),
            ("[a/b, a/b]", "found \"a/b\" again"),
            (
                "[{repo: a, revision: ../b}]",
                "revision: expected a branch, tag or commit",
            ),
            ("{repo: a, revision: 1.10}", "use quotes"),
            ("{repo: a, includes: b}", "did you mean \"include\"?"),
            ("{repo: a, exclude: /b}", "found \"/b\""),
            ("a\n  env: {HF_ENDPOINT: b}", "set it for mosectl and the agents"),
            (&"a".repeat(201), "at most 200 bytes, found 201"),
            (
                &format!("[{}]", "a,".repeat(33)),
                "at most 32 repositories, found 33",
            ),
            (
                &format!("{{repo: a, include: [{}]}}", "b,".repeat(65)),
                "at most 64 patterns",
            ),
        ] {
            let error = read(value).unwrap_err();
            assert!(error.contains("p.yaml:5:") && error.contains(expected), "{error}");
        }
    }
}
