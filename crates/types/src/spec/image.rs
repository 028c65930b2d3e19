//! The container image in which an engine runs (ADR 107).

use std::fmt;

use serde::{Deserialize, Serialize};

/// Label of a node that runs containers. Its value is one of [`CONTAINER_RUNTIMES`].
pub const CONTAINERS_LABEL: &str = "containers";
pub const CONTAINER_RUNTIMES: [&str; 2] = ["docker", "podman"];
/// The registry of names without one.
pub const DEFAULT_REGISTRY: &str = "docker.io";
/// Entry of [`StageSpec::secrets`](super::StageSpec::secrets) with the credentials of the registry. It is no variable of the container.
pub const IMAGE_SECRET: &str = "MOSEC_IMAGE_SECRET";

/// Limits of registries.
const MAX_REPOSITORY_BYTES: usize = 255;
const MAX_TAG_BYTES: usize = 128;

/// An image, and the port on which its server listens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ImageSpec {
    /// As the user has written it: `[REGISTRY/]PATH[:TAG][@DIGEST]`.
    pub name: String,
    /// The digest of `name` in its registry at the time of the deployment. Empty until `mosectl` has found it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// Takes the place of `digest` for an image that is in no registry. Only nodes that have this image can run it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub local_id: String,
    /// Port inside the container. If `None`, the image must expose exactly one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u32>,
}

/// The parts of the name of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageName<'a> {
    /// Host and port. `None` stands for [`DEFAULT_REGISTRY`].
    pub registry: Option<&'a str>,
    /// Includes `library/` if that is implied.
    pub path: String,
    pub tag: Option<&'a str>,
    pub digest: Option<&'a str>,
}

impl<'a> ImageName<'a> {
    /// Parses a name as `docker run` does.
    ///
    /// # Errors
    ///
    /// Returns a description of the invalid part.
    pub fn parse(text: &'a str) -> Result<Self, &'static str> {
        if text.contains("://") {
            return Err("remove the scheme");
        }
        if text.contains(char::is_whitespace) {
            return Err("put arguments for the container into `engine`");
        }
        let (rest, digest) = text
            .split_once('@')
            .map_or((text, None), |(rest, it)| (rest, Some(it)));
        let with_tag = rest.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
        let (repository, tag) = with_tag.map_or((rest, None), |(rest, it)| (rest, Some(it)));
        let is_host = |first: &str| first.contains(['.', ':']) || first == "localhost";
        let with_registry = repository.split_once('/').filter(|(first, _)| is_host(first));
        let (registry, path) = with_registry.map_or((None, repository), |(it, path)| (Some(it), path));
        if !registry.is_none_or(is_registry) {
            return Err("write the registry as HOST or HOST:PORT");
        }
        if repository.len() > MAX_REPOSITORY_BYTES || !path.split('/').all(is_path_part) {
            return Err("use lower-case letters and digits in the path, with '.', '_' or '-' between them");
        }
        if !tag.is_none_or(is_tag) {
            return Err("use up to 128 letters, digits, '.', '_' and '-' in the tag");
        }
        if !digest.is_none_or(is_digest) {
            return Err("write the digest as sha256: and 64 hexadecimal digits");
        }
        let is_official = registry.is_none_or(|it| it == DEFAULT_REGISTRY) && !path.contains('/');
        Ok(Self {
            registry,
            path: format!("{}{path}", if is_official { "library/" } else { "" }),
            tag,
            digest,
        })
    }
}

impl ImageSpec {
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Returns whether this always means the same image.
    pub fn is_pinned(&self) -> bool {
        !self.digest.is_empty() || !self.local_id.is_empty() || self.name.contains('@')
    }

    /// Returns the name that a runtime gets. If the image is pinned, the name has its registry and no tag.
    pub fn reference(&self) -> String {
        if !self.local_id.is_empty() {
            return self.local_id.clone();
        }
        let pinned = ImageName::parse(&self.name).ok().and_then(|name| {
            let digest = name.digest.or(Some(&*self.digest).filter(|it| !it.is_empty()))?;
            Some(format!(
                "{}/{}@{digest}",
                name.registry.unwrap_or(DEFAULT_REGISTRY),
                name.path
            ))
        });
        pinned.unwrap_or_else(|| self.name.clone())
    }
}

/// The name as it was written, and its pin.
impl fmt::Display for ImageSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.digest.as_str(), self.local_id.as_str()) {
            ("", "") => f.write_str(&self.name),
            (digest, "") => write!(f, "{}@{digest}", self.name),
            (_, id) => write!(f, "{} (local image {id})", self.name),
        }
    }
}

pub(super) fn is_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

fn is_registry(text: &str) -> bool {
    let (host, port) = text.split_once(':').unwrap_or((text, "1"));
    let is_label = |label: &str| {
        label.starts_with(|c: char| c.is_ascii_alphanumeric())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    host.split('.').all(is_label) && port.bytes().all(|it| it.is_ascii_digit()) && port.parse::<u16>().is_ok()
}

fn is_path_part(part: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |text: &str| ["", ".", "_", "__"].contains(&text) || text.chars().all(|c| c == '-');
    part.starts_with(is_plain) && part.ends_with(is_plain) && part.split(is_plain).all(is_separator)
}

fn is_tag(tag: &str) -> bool {
    tag.len() <= MAX_TAG_BYTES
        && tag.starts_with(is_word)
        && tag.chars().all(|c| is_word(c) || c == '.' || c == '-')
}

pub(super) fn is_digest(text: &str) -> bool {
    let is_hash =
        |hex: &str| hex.len() == 64 && hex.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    text.strip_prefix("sha256:").is_some_and(is_hash)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pinned(name: &str) -> ImageSpec {
        ImageSpec {
            digest: format!("sha256:{}", "a".repeat(64)),
            ..ImageSpec::new(name)
        }
    }

    #[test]
    fn a_pinned_reference_has_the_registry_and_no_tag() {
        for (name, repository) in [
            ("app", "docker.io/library/app"),
            ("docker.io/app:1", "docker.io/library/app"),
            ("team/app:v1.0-GPU", "docker.io/team/app"),
            ("localhost/app", "localhost/app"),
            ("127.0.0.1:5000/a/b__c--d:1", "127.0.0.1:5000/a/b__c--d"),
        ] {
            let image = pinned(name);
            assert_eq!(image.reference(), format!("{repository}@{}", image.digest));
            assert_eq!(ImageSpec::new(image.to_string()).reference(), image.reference());
            assert_eq!(ImageSpec::new(name).reference(), name);
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        for name in [
            "",
            "--privileged",
            "-v.a/app",
            "app --privileged",
            "https://example.com/app",
            "App",
            "app:",
            "app:-a",
            "a//b",
            "a..b",
            "example.com:x/app",
            "app@sha256:abc",
            "oci-archive:/etc/passwd",
            "dir:../a",
        ] {
            assert!(ImageName::parse(name).is_err(), "{name}");
        }
    }

    proptest! {
        #[test]
        fn no_valid_name_is_an_option_or_has_two_words(name in "[-a-cA_./:@ 1]{0,8}") {
            if ImageName::parse(&name).is_ok() {
                for reference in [ImageSpec::new(&name).reference(), pinned(&name).reference()] {
                    prop_assert!(reference.starts_with(|c: char| c.is_ascii_alphanumeric()));
                    prop_assert!(ImageName::parse(&reference).is_ok(), "{reference}");
                }
            }
        }
    }
}
