//! Reads the API keys of `python server.py`.

use std::path::Path;

use anyhow::Context as _;
use mosec_gateway::parse_key_list;
use mosec_provision::inherited_env::KEYS_VARIABLE;
use mosec_types::KeySet;

/// Reads the keys from `file`, or without a file from the environment.
pub(super) fn read(file: Option<&Path>) -> anyhow::Result<KeySet> {
    let (text, source) = match file {
        Some(file) => {
            let source = file.display().to_string();
            let text = mosec_files::text::read(file);
            (
                text.with_context(|| format!("cannot read the API keys in {source}"))?,
                source,
            )
        }
        None => {
            // The error of `env::var` would contain the keys.
            let text = std::env::var_os(KEYS_VARIABLE).unwrap_or_default();
            (text.to_string_lossy().into_owned(), KEYS_VARIABLE.to_owned())
        }
    };
    let keys = parse_key_list(&text).with_context(|| format!("invalid API keys in {source}"))?;
    tracing::info!(target: "mosec", keys = keys.len(), source, "requests need an API key");
    Ok(KeySet { keys, gateways: 1 })
}
