//! Reads the key `model_files` of a stage.

use mosec_types::spec::{MAX_FILE_PATTERNS, MAX_MODEL_REPOS, ModelFiles};
use serde_json::json;

use crate::read::{FromNode, Names, Reader};
use crate::schema::{Key, map};
use crate::yaml::{Node, Value};

/// A list of repositories, paths and URLs, or a single one without brackets.
pub(super) struct Repos(pub(super) Vec<ModelFiles>);

pub(super) fn schema() -> serde_json::Value {
    let keys = keys();
    let form = |required: &[&str], optional: &[&str]| {
        let names = [required, optional].concat();
        map(keys.iter().filter(|key| names.contains(&key.name)), required)
    };
    let [mut s3, mut http] = [
        form(&["url"], &["include", "exclude"]),
        form(&["url", "sha256"], &[]),
    ];
    s3["properties"]["url"]["pattern"] = json!("^s3://");
    http["properties"]["url"]["pattern"] = json!("^https?://");
    let entry = json!({"oneOf": [
        {"type": "string", "minLength": 1},
        form(&["repo"], &["revision", "include", "exclude"]),
        form(&["path"], &["include", "exclude"]),
        s3,
        http,
    ]});
    let list = json!({"type": "array", "maxItems": MAX_MODEL_REPOS, "uniqueItems": true, "items": entry});
    json!({"oneOf": [entry, list]})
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
        Key::text("path").help("File or directory to upload, relative to `source`."),
        Key::text("url").help("s3://BUCKET/PREFIX/, or the HTTPS URL of one file."),
        Key::text("sha256")
            .with("pattern", "^[0-9a-fA-F]{64}$")
            .help("Hash of the file at `url`."),
        Key::text("revision")
            .with("default", "main")
            .help("Branch, tag or commit."),
        Key::new("include", patterns.clone()).help("Patterns of the files to use. The default is all files."),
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
        if !fields.contains("path") && !fields.contains("url") {
            let expected = "a name on the hub, such as Qwen/Qwen3-8B, or the key `path` or `url`";
            reader.required::<String>(&fields, "repo", expected)?;
        }
        for (key, text) in [
            ("repo", &mut model.repo),
            ("path", &mut model.path),
            ("url", &mut model.url),
            ("sha256", &mut model.sha256),
        ] {
            if fields.contains(key) {
                *text = reader.optional(&fields, key)?;
            }
        }
        // PowerShell prints hashes in upper case.
        model.sha256.make_ascii_lowercase();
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
    fn paths_and_urls_keep_their_keys_and_order() {
        let hash = "a".repeat(64);
        let entries = json!([
            {"url": "s3://bucket/a b/", "exclude": ["*.pt"]},
            {"path": "../weights/", "include": ["*.json"]},
            {"url": "https://example.com/m.onnx?by=a@b", "sha256": hash},
        ]);
        let text = entries.to_string().replace(&hash, &hash.to_uppercase()) + "\n  env: {HF_ENDPOINT: b}";
        let models = read(&text).unwrap();
        assert_eq!(json!(models), entries);
        assert_eq!(models[2].to_string(), "https://example.com/m.onnx@aaaaaaaaaaaa");
    }

    #[test]
    fn errors_have_the_line_and_the_value() {
        for (value, expected) in [
            ("hf://a/b", "such as Qwen/Qwen3-8B, found \"hf://a/b\""),
            ("[a/b@main]", r#"write {repo: "a/b", revision: "main"}"#),
            ("./weights", "expected {path: ...}, {url: ...} or a name"),
            ("{include: a}", "or the key `path` or `url`"),
            ("{path: a, repo: b}", "repo: cannot be combined with `path`"),
            ("{path: a, revision: b}", "revision: cannot be combined"),
            ("{path: 's3://a/b'}", "use the key `url`"),
            ("[{path: a}, {path: a}]", "found \"a\" again"),
            ("{url: 'file:///a'}", "use the key `path`"),
            ("{url: 'gs://a/b'}", "\"s3://a/b\", and set AWS_ENDPOINT_URL"),
            ("{url: 'az://a/b'}", "the https:// URL of each file"),
            ("{url: 'hf://a/b'}", "use the key `repo`"),
            ("{url: 'https://a/b c'}", "write %20"),
            ("{url: 's3:///a'}", "expected s3://BUCKET/PREFIX/"),
            ("{url: 'https://a:b@c/d'}", "contains a user or password"),
            ("{url: 'https://a/b'}", "needs the key `sha256`"),
            ("{url: 'https://a/b', sha256: abc}", "digits, found \"abc\""),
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
