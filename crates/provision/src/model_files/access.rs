//! The credentials with which the files of a stage are downloaded (ADR 64).

use std::collections::BTreeMap;

use mosec_types::{PipelineName, ReplicaId, StageSpec};
use serde::Serialize;

use crate::secrets::{Mask, StageSecrets};

pub(super) const TOKEN_VARIABLE: &str = "HF_TOKEN";
/// The earlier name, which the library still reads.
pub(super) const OLD_TOKEN_VARIABLE: &str = "HUGGING_FACE_HUB_TOKEN";
const S3_KEYS: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
const S3_ENDPOINTS: [&str; 2] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"];
const OTHER_VARIABLES: [&str; 4] = [
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_PROFILE",
    "MODEL_FILES_AUTHORIZATION",
];
/// It counts only as a secret, because a path would name a file of the node.
const S3_KEYS_FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";

/// The part of a stage that the downloader gets.
#[derive(Default)]
pub struct Access {
    /// Files from URLs are shared only within this pipeline.
    pub(super) owner: Option<PipelineName>,
    /// The token for the hub. If `None`, that of this process applies.
    pub(super) token: Option<Vec<u8>>,
    /// Settings for URLs. They never become variables of the downloader.
    pub(super) variables: BTreeMap<&'static str, String>,
    pub(super) mask: Mask,
}

impl Access {
    pub fn of(
        pipeline: &PipelineName,
        stage: &StageSpec,
        replica: ReplicaId,
        secrets: &StageSecrets,
    ) -> Self {
        let plain = |name: &str| Some(stage.env_of(replica)?.get(name)?.as_bytes());
        let value = |name: &str| secrets.value(name).or_else(|| plain(name));
        let tokens = [
            value(TOKEN_VARIABLE),
            value(OLD_TOKEN_VARIABLE),
            secrets.value("HF_TOKEN_PATH"),
        ];
        // An empty value counts only if there is no other one.
        let token = tokens.into_iter().flatten().min_by_key(|value| value.is_empty());
        let names = S3_KEYS.into_iter().chain(S3_ENDPOINTS).chain(OTHER_VARIABLES);
        let variables: BTreeMap<_, _> = names
            .map(|name| (name, value(name)))
            .chain([(S3_KEYS_FILE, secrets.value(S3_KEYS_FILE))])
            .filter_map(|(name, value)| Some((name, String::from_utf8_lossy(value?).trim().to_owned())))
            .collect();
        Self {
            owner: Some(pipeline.clone()),
            token: token.map(Vec::from),
            mask: Mask::new(
                variables
                    .keys()
                    .filter_map(|name| secrets.value(name))
                    .chain(token),
            ),
            variables,
        }
    }

    /// Returns the access of `mosectl`, which cannot read secrets, and may reach a store at another address.
    pub(super) fn of_deployer(pipeline: &PipelineName, stage: &StageSpec) -> Self {
        let mut variables = Self::of(pipeline, stage, ReplicaId(1), &StageSecrets::default()).variables;
        if S3_KEYS.iter().any(|name| stage.secrets.contains_key(*name)) {
            variables.retain(|name, _| !S3_KEYS.contains(name));
        }
        if std::env::var_os(S3_ENDPOINTS[0]).is_some_and(|value| !value.is_empty()) {
            variables.retain(|name, _| !S3_ENDPOINTS.contains(name));
        }
        if stage.secrets.contains_key(S3_KEYS_FILE) {
            variables.remove("AWS_PROFILE");
        }
        Self {
            variables,
            ..Self::default()
        }
    }
}

/// The use that a stage may make of the host's credentials for S3.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Permission {
    Nothing,
    /// Only at the endpoint of the host.
    ThisUrl,
    /// The workers inherit the credentials anyway.
    Everything,
}

impl Permission {
    /// `prefixes`: results of [`parse_s3_prefix`].
    pub(super) fn for_url(url: &str, prefixes: &[String]) -> Self {
        match prefixes
            .iter()
            .any(|prefix| format!("{url}/").starts_with(prefix))
        {
            true => Self::ThisUrl,
            false => Self::Nothing,
        }
    }
}

/// Parses a value of `--s3-credentials-for`. The result ends with a slash.
pub fn parse_s3_prefix(text: &str) -> Result<String, String> {
    let text = text.trim();
    if !text.starts_with("s3://") || text.contains('*') {
        return Err(format!(
            "expected s3://BUCKET/PREFIX/ without wildcards, or s3:// for all buckets, found {text:?}"
        ));
    }
    Ok(format!("{}/", text.strip_suffix('/').unwrap_or(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_allows_only_whole_names() {
        for (prefix, url, expected) in [
            ("s3://", "s3://a/b", Permission::ThisUrl),
            ("s3://a", "s3://a/b/", Permission::ThisUrl),
            ("s3://a/b/", "s3://a/b", Permission::ThisUrl),
            ("s3://a", "s3://ab/", Permission::Nothing),
            ("s3://a/b", "s3://a/bc", Permission::Nothing),
            ("s3://a/b", "s3://a/", Permission::Nothing),
        ] {
            let prefixes = [parse_s3_prefix(prefix).unwrap()];
            assert_eq!(Permission::for_url(url, &prefixes), expected, "{prefix} {url}");
        }
        for invalid in ["", "a", "s3:/", "s3://a/*"] {
            assert!(parse_s3_prefix(invalid).is_err(), "{invalid}");
        }
    }
}
