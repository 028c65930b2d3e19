//! Finds credentials in plain variables. The cluster would store them unencrypted, and give them to every viewer.

use std::collections::BTreeSet;

use mosec_cli::terminal::sanitize;
use mosec_types::PipelineSpec;

/// Beginnings of the tokens of Hugging Face, OpenAI and similar APIs, GitHub, GitLab and PyPI.
const PREFIXES: [&str; 6] = ["hf_", "sk-", "ghp_", "github_pat_", "glpat-", "pypi-"];
/// The shortest of these tokens has this many characters after its prefix.
const MIN_TOKEN_CHARS: usize = 20;

/// Returns a warning for each variable whose value looks like a credential.
pub(super) fn warnings(spec: &PipelineSpec) -> String {
    let mut text = String::new();
    for stage in &spec.stages {
        let found = stage
            .env
            .iter()
            .flatten()
            .filter(|(_, value)| is_credential(value));
        for variable in BTreeSet::from_iter(found.map(|(variable, _)| variable)) {
            let warning = format!(
                "stage {}: {variable} looks like a credential, and every viewer can read `env`: store it with `mosectl \
                 secret set NAME`, and write {{secret: NAME}} in a manifest or mosec.Secret(\"NAME\") in a script",
                stage.name
            );
            text += &format!("warning: {}\n", sanitize(&warning));
        }
    }
    text
}

fn is_credential(value: &str) -> bool {
    let is_random = |rest: &str| {
        rest.len() >= MIN_TOKEN_CHARS
            && rest
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
            && rest.contains(|c: char| c.is_ascii_uppercase())
    };
    let mut tokens = PREFIXES
        .iter()
        .filter_map(|prefix| value.trim().strip_prefix(prefix));
    let authorities = value.split("://").skip(1).filter_map(|url| url.split('/').next());
    let mut logins = authorities.filter_map(|authority| authority.rsplit_once('@')?.0.split_once(':'));
    tokens.any(is_random)
        || logins.any(|(_, password)| !password.is_empty())
        || value.contains("PRIVATE KEY-----")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tokens_private_keys_and_passwords_in_urls_count() {
        let token = format!("hf_{}", "aB".repeat(17));
        for value in [
            &token,
            "redis://:made-up@cache:6379/0",
            "-----BEGIN PRIVATE KEY-----",
        ] {
            assert!(is_credential(value), "{value}");
        }
        for value in [
            "hf_cache",
            "sk-learn-model-for-the-second-stage",
            "hf_models/Qwen2.5-0.5B-Instruct-GGUF",
            "https://example.com:8443/a@b",
            "ssh://git@example.com/models",
            &"0123456789abcdef".repeat(4),
        ] {
            assert!(!is_credential(value), "{value}");
        }
    }
}
