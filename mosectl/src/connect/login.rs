//! Stores a user's identity and the addresses of the control plane.

use std::io;
use std::path::PathBuf;

use anyhow::Context as _;
use mosec_api::{JoinError, JoinTarget, load_or_join_with_progress};
use mosec_cli::failure::{Exit, Failure, Result};
use mosec_cli::terminal;
use mosec_cli::terminal::Progress;
use mosec_files::{durable, text};
use mosec_tls::Identity;
use serde::{Deserialize, Serialize};

const FILE: &str = "login.json";
const IDENTITY: &str = "identity";

/// Control plane to which the stored identity belongs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Login {
    pub(crate) control_plane: Vec<String>,
}

/// Directory of a user's login.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginDir(PathBuf);

impl LoginDir {
    /// Returns the current user's directory, `$XDG_CONFIG_HOME/mosec` or `~/.config/mosec`, or `None` if the user
    /// has no home directory.
    pub fn for_current_user() -> Option<Self> {
        let absolute = |name: &str| {
            std::env::var_os(name)
                .map(PathBuf::from)
                .filter(|dir| dir.is_absolute())
        };
        let config = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")));
        config.map(|dir| Self(dir.join("mosec")))
    }

    pub(crate) fn identity_dir(&self) -> PathBuf {
        self.0.join(IDENTITY)
    }

    /// Returns the file with the secrets key of `mosectl up --data-dir`.
    pub fn secrets_key(&self) -> PathBuf {
        self.0.join("up-secrets.key")
    }

    pub(crate) fn load(&self) -> Result<Option<Login>> {
        let path = self.0.join(FILE);
        match text::read(&path) {
            Ok(text) => {
                let login = serde_json::from_str(&text);
                Ok(Some(login.with_context(|| {
                    format!("{} is not valid: log in again", path.display())
                })?))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(anyhow::Error::from(error)
                .context(format!("cannot read {}", path.display()))
                .into()),
        }
    }

    pub(crate) fn save(&self, login: &Login) -> Result {
        let path = self.0.join(FILE);
        let write = durable::create_dir(&self.0)
            .and_then(|()| durable::write(&path, (serde_json::to_string_pretty(login)? + "\n").as_bytes()));
        Ok(write.with_context(|| format!("cannot write {}", path.display()))?)
    }
}

/// Loads the identity in a directory, or exchanges the token for one. Shows progress on standard error, because the
/// exchange is retried while no member can issue certificates.
pub(crate) async fn join_with_progress(target: &JoinTarget<'_>, token: &str) -> Result<Identity, JoinError> {
    let mut progress = Progress::new();
    let mut show = |text: &str| progress.show(&terminal::sanitize(text));
    load_or_join_with_progress(target, Some(token), &mut show).await
}

/// Converts an error from exchanging a token for an identity, and adds a hint.
pub(crate) fn join_failure(error: JoinError) -> Failure {
    match &error {
        JoinError::Unavailable { .. } => {
            Failure::new(Exit::Unreachable, error).hint("check that it is running and that its addresses are correct")
        }
        JoinError::NotIssued { .. } => Failure::from(error).hint(
            "the token is still valid: try again when a leader and a member with --ca-dir are available. Users who are \
             logged in can check this with `mosectl cluster status`",
        ),
        _ => Failure::from(error),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_login_is_saved_and_loaded() {
        let parent = tempfile::tempdir().unwrap();
        let dir = LoginDir(parent.path().join("mosec"));
        assert_eq!(dir.load().unwrap(), None);
        let login = Login {
            control_plane: vec!["a:1".into(), "b:1".into()],
        };
        dir.save(&login).unwrap();
        assert_eq!(dir.load().unwrap(), Some(login));
        fs::write(parent.path().join("mosec/login.json"), "{").unwrap();
        assert!(dir.load().unwrap_err().to_string().contains("is not valid"));
    }

    #[test]
    fn a_control_plane_that_cannot_issue_certificates_counts_as_reachable() {
        let not_issued = join_failure(JoinError::NotIssued {
            timeout: std::time::Duration::from_secs(60),
            attempts: 2,
            reason: "a:1 responded: no leader is known".into(),
        });
        assert_eq!(not_issued.exit, Exit::Failed);
        assert!(
            not_issued.to_string().contains("hint: the token is still valid"),
            "{not_issued}"
        );
        let unreachable = join_failure(JoinError::Unavailable {
            endpoints: "a:1".into(),
            attempts: 2,
            reason: "a:1: connection refused".into(),
        });
        assert_eq!(unreachable.exit, Exit::Unreachable);
        assert!(
            unreachable.to_string().ends_with("its addresses are correct"),
            "{unreachable}"
        );
    }
}
