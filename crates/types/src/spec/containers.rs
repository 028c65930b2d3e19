//! The rules for a stage with an image.

use super::image::{IMAGE_SECRET, ImageName, ImageSpec, is_digest, is_word};
use super::{Problems, SecretUse, StageSpec};

impl StageSpec {
    pub fn image(&self) -> Option<&ImageSpec> {
        self.engine.as_ref()?.image.as_ref()
    }

    /// Returns the secrets that are variables of the replicas.
    pub fn secret_variables(&self) -> impl Iterator<Item = (&String, &SecretUse)> {
        self.secrets
            .iter()
            .filter(|(variable, _)| *variable != IMAGE_SECRET)
    }

    /// `at`: path of the stage.
    pub(super) fn validate_image(&self, at: &str, problems: &mut Problems) {
        let Some(image) = self.image() else { return };
        if let Err(fix) = ImageName::parse(&image.name) {
            problems.check(false, &format!("{at}.image"), || {
                let found = &image.name;
                format!("expected a name such as registry.example.com/team/app:1.0, found {found:?}: {fix}")
            });
        }
        for pin in [&image.digest, &image.local_id] {
            problems.check(pin.is_empty() || is_digest(pin), &format!("{at}.image"), || {
                format!("expected a pin of sha256: and 64 hexadecimal digits, found {pin:?}")
            });
        }
        if let Some(port) = image.port {
            problems.check(
                (1..=u16::MAX.into()).contains(&port),
                &format!("{at}.port"),
                || format!("expected 1 to {}, found {port}", u16::MAX),
            );
        }
        // A runtime gives other names a meaning. For example, it copies variables of the agent for a name with `*`.
        let mut names = self
            .env
            .iter()
            .flat_map(|env| env.keys())
            .chain(self.secrets.keys());
        let is_name =
            |name: &str| !name.is_empty() && name.chars().all(|c| is_word(c) || c == '.' || c == '-');
        if let Some(name) = names.find(|name| !is_name(name)) {
            problems.check(false, &format!("{at}.env"), || {
                format!("expected letters, digits, '_', '.' and '-' in the variables of a container, found {name:?}")
            });
        }
    }
}
