//! The identity with which a command connects.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use mosec_tls::{Identity, LiveIdentity};

/// An identity and its directory. When dropped, removes a replaced certificate authority from the directory.
pub(crate) struct StoredIdentity {
    live: LiveIdentity,
    dir: PathBuf,
}

impl StoredIdentity {
    pub(super) fn load(dir: PathBuf) -> anyhow::Result<Self> {
        let identity =
            Identity::load(&dir).with_context(|| format!("cannot load the identity in {}", dir.display()))?;
        let live = identity.into();
        Ok(Self { live, dir })
    }

    pub(crate) fn live(&self) -> &LiveIdentity {
        &self.live
    }

    pub(crate) fn current(&self) -> Arc<Identity> {
        self.live.current()
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Continues with the certificate in the directory, if another command has renewed or reissued it.
    pub(crate) fn reload(&self) {
        self.remove_former_authority();
        if let Ok(stored) = Identity::load(&self.dir)
            && stored != *self.current()
        {
            // Fails for another user, role or cluster. A running command does not follow such a login.
            self.live.replace(stored).ok();
        }
    }

    fn remove_former_authority(&self) {
        // Otherwise, the key of the old authority could still pass for a member. Another command may have replaced the
        // identity meanwhile.
        if let Some(identity) = self.live.without_former_authority()
            && Identity::load(&self.dir).is_ok_and(|stored| stored == *self.current())
        {
            // The directory may be read-only. The identity works in both cases.
            identity.save_authorities(&self.dir).ok();
        }
    }
}

impl Drop for StoredIdentity {
    fn drop(&mut self) {
        self.remove_former_authority();
    }
}
