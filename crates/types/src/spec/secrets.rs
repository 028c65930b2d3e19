//! References to secrets. A specification never contains their values.

use std::collections::BTreeSet;

use super::{IMAGE_SECRET, PipelineSpec, Problems, SecretUse, StageSpec};
use crate::id::SecretName;
use crate::resources::VISIBLE_DEVICES;

/// Maximum number of variables with secrets in one stage. Their values fit into one message, and into the environment of a
/// process.
const MAX_SECRETS: usize = 32;
/// Variables whose values agents read or replace.
const RESERVED_VARIABLES: [&str; 4] = ["PATH", "HOME", "TMPDIR", VISIBLE_DEVICES];

impl PipelineSpec {
    /// Returns the names of the secrets that its stages use.
    pub fn secret_names(&self) -> BTreeSet<&SecretName> {
        let uses = self.stages.iter().flat_map(|stage| stage.secrets.values());
        uses.map(|secret| &secret.name).collect()
    }

    /// Checks that all stages have the same secrets for installers. A node gets only the secrets of its own stages, and
    /// without them it would take a package of the same name from the public index.
    pub(super) fn validate_installer_secrets(&self, problems: &mut Problems) {
        if self.source.requirements.is_empty() || self.stages.len() > super::MAX_STAGES {
            return;
        }
        // A stage with an image installs nothing.
        let installing = self.stages.iter().filter(|stage| stage.image().is_none());
        let uses = installing.flat_map(|stage| &stage.secrets);
        let uses = Vec::from_iter(uses.filter(|(variable, _)| SecretUse::is_for_installers(variable)));
        for (index, stage) in self.stages.iter().enumerate() {
            let is_missing =
                |(variable, used): &&(&String, &SecretUse)| stage.secrets.get(*variable) != Some(used);
            if stage.image().is_none()
                && let Some((variable, SecretUse { name, .. })) = uses.iter().find(is_missing)
            {
                problems.check(false, &format!("stages[{index}].env"), || {
                    format!("expected the secret {name} in {variable}, because all stages install the same requirements: add it")
                });
            }
        }
    }
}

impl StageSpec {
    /// `at`: path of the stage. Manifests and scripts have secrets in `env`, so the problems name that key.
    pub(super) fn validate_secrets(&self, at: &str, problems: &mut Problems) {
        let count = self.secrets.len();
        problems.check(count <= MAX_SECRETS, &format!("{at}.env"), || {
            format!("expected at most {MAX_SECRETS} variables with secrets, found {count}")
        });
        for (variable, used) in self.secrets.iter().take(MAX_SECRETS) {
            if variable == IMAGE_SECRET && self.image().is_some() {
                continue;
            }
            let is_name = !variable.is_empty() && !variable.contains(|c: char| c == '=' || c.is_control());
            let problem = if !is_name {
                "expected the name of a variable, without '=' and control characters"
            } else if RESERVED_VARIABLES.contains(&variable.as_str()) || variable.starts_with("MOSEC_") {
                "cannot be a secret, because nodes use this variable: choose another name"
            } else if self.env.iter().any(|plain| plain.contains_key(variable)) {
                "has both a secret and a plain value: remove one"
            } else if variable == "NETRC" && !used.as_file {
                "must contain a path: use `secret_file` in a manifest, or `as_file=True` in a script"
            } else {
                continue;
            };
            let shown = String::from_iter(variable.escape_debug().take(80));
            problems.check(false, &format!("{at}.env.{shown}"), || problem.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::tests::spec;

    fn add(stage: &mut StageSpec, variable: &str, name: &str) {
        let (name, as_file) = (name.parse().unwrap(), false);
        stage.secrets.insert(variable.into(), SecretUse { name, as_file });
    }

    #[test]
    fn some_variables_cannot_have_a_secret() {
        for variable in [
            "",
            "A=B",
            "A\0",
            "PATH",
            "MOSEC_INTERNAL_LAUNCH",
            "PLAIN",
            "NETRC",
        ] {
            let mut spec = spec();
            spec.stages[1].env = vec![[("PLAIN".into(), "1".into())].into(); 2];
            add(&mut spec.stages[1], "TOKEN", "a");
            assert_eq!(spec.validate(), Ok(()));
            add(&mut spec.stages[1], variable, "a");
            let path = spec.validate().unwrap_err().path;
            assert_eq!(path, format!("stages[1].env.{}", variable.escape_debug()));
        }
    }

    #[test]
    fn the_number_of_secrets_is_limited() {
        let mut spec = spec();
        for number in 0..=MAX_SECRETS {
            assert_eq!(spec.validate(), Ok(()));
            add(&mut spec.stages[0], &format!("A{number}"), "a");
        }
        assert_eq!(spec.validate().unwrap_err().path, "stages[0].env");
    }

    #[test]
    fn stages_with_requirements_need_the_same_secrets_for_installers() {
        let mut spec = spec();
        add(&mut spec.stages[0], "TOKEN", "a");
        add(&mut spec.stages[0], "PIP_INDEX_URL", "index");
        assert_eq!(spec.validate_for_cluster(), Ok(()));
        spec.source.requirements = vec!["private".into()];
        assert_eq!(spec.validate_for_cluster().unwrap_err().path, "stages[1].env");
        add(&mut spec.stages[1], "PIP_INDEX_URL", "other");
        assert!(spec.validate_for_cluster().is_err());
        add(&mut spec.stages[1], "PIP_INDEX_URL", "index");
        assert_eq!(spec.validate_for_cluster(), Ok(()));
    }
}
