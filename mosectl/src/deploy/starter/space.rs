//! Reads the settings of a Hugging Face Space.

use std::path::Path;

use mosec_manifest::other_yaml::OtherYaml;

use super::read;

/// The header of its README.
pub(super) struct Space(pub(super) OtherYaml);

impl Space {
    pub(super) fn read(dir: &Path) -> Option<Self> {
        let readme = read(dir, "README.md")?;
        let (header, _) = readme.trim_start().strip_prefix("---")?.split_once("\n---")?;
        OtherYaml::parse(header).filter(|it| it.has_key("sdk")).map(Self)
    }

    /// Returns the requirement for a framework, with its version if the project is a Space that names one.
    pub(super) fn requirement(dir: &Path, package: &str) -> String {
        let space = Self::read(dir).filter(|space| space.0.text("sdk") == Some(package));
        match space.as_ref().and_then(|space| space.version("sdk_version")) {
            Some(version) => format!("{package}=={version}"),
            None => package.to_owned(),
        }
    }

    pub(super) fn python(&self) -> Option<String> {
        self.version("python_version")
            .map(|version| format!("python={version}"))
    }

    fn version(&self, key: &str) -> Option<&str> {
        let is_version = |text: &&str| text.chars().all(|c| c.is_ascii_alphanumeric() || c == '.');
        self.0
            .text(key)
            .filter(is_version)
            .filter(|text| text.starts_with(char::is_numeric))
    }
}
