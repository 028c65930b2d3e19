//! Keeps damage in the caches of installers out of new environments.
//!
//! Installers trust their caches. uv and micromamba also link their files into environments, so a write there changes both.

use std::path::{Path, PathBuf};

use super::cache::CachePin;
use super::integrity::Inventory;
use super::{CodeError, CodeStore, disk};

/// The cache for one installation. Its inventory is renewed when this is dropped.
pub(super) struct PackageCache {
    pub(super) path: PathBuf,
    marker: PathBuf,
    store: CodeStore,
    _pin: CachePin,
}

impl CodeStore {
    /// Reads a cache, and empties it if a file has changed since the last installation.
    /// Returns `None` if another installation still uses such a cache.
    pub(super) async fn open_package_cache(&self, name: &str) -> Result<Option<PackageCache>, CodeError> {
        let caches = &self.0.package_caches;
        let (inner, entry) = (self.0.clone(), name.to_owned());
        let is_usable = move |dir: &Path| {
            let (_turn, caches) = (inner.package_inventories.lock(), &inner.package_caches);
            let inventory = Inventory::read(&caches.marker(&entry)).unwrap_or_default();
            let Some(name) = inventory.find_changed(dir) else {
                return Ok(true);
            };
            tracing::warn!(path = %dir.display(), name, "not using a cache of packages in which a file has changed");
            caches.remove_if_unused(&entry)?;
            Ok(!caches.is_complete(&entry))
        };
        if !disk::run(&caches.path(name), is_usable).await? {
            return Ok(None);
        }
        Ok(Some(PackageCache {
            _pin: caches.ensure_dir(name).await?,
            path: caches.path(name),
            marker: caches.marker(name),
            store: self.clone(),
        }))
    }
}

impl Drop for PackageCache {
    fn drop(&mut self) {
        let (inner, path, marker) = (self.store.0.clone(), self.path.clone(), self.marker.clone());
        disk::spawn(move || {
            let _turn = inner.package_inventories.lock();
            let inventory = Inventory::read(&marker).unwrap_or_default().renew(&path);
            if let Err(error) = inventory.and_then(|inventory| inventory.save(&marker)) {
                tracing::debug!(%error, path = %path.display(), "cannot record the files of a cache of packages");
            }
        });
    }
}
