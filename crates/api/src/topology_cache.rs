//! Saves the last topology on disk, so that gateways and agents can start while the control plane is unavailable.
//!
//! The file consists of 8 magic bytes, the CRC-32 of the rest (4 bytes, little endian) and the topology as
//! protobuf. It is replaced atomically. If it is missing or damaged, the process waits for the control plane,
//! as it does when it starts for the first time.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::future::BoxFuture;
use mosec_files::durable;
use mosec_tls::LiveIdentity;
use mosec_types::Topology;
use prost::Message as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::generated::proto;

const MAGIC: [u8; 8] = *b"msectop1";
const HEADER_BYTES: usize = MAGIC.len() + 4;
/// The name of the file in release c9e560e, which has no fingerprint.
const OLD_FILE_NAME: &str = "topology";

/// Time between a change and saving it, so that several changes in a short time are saved together.
const SAVE_DELAY: Duration = Duration::from_millis(500);

/// The file with the last topology of a cluster.
#[derive(Debug, Clone)]
pub struct TopologyCache {
    dir: PathBuf,
    identity: LiveIdentity,
}

/// Error when opening or reading a saved topology.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TopologyCacheError {
    #[error("cannot use the data directory {}", dir.display())]
    Dir { dir: PathBuf, source: io::Error },
    #[error("cannot read the file")]
    Io(#[from] io::Error),
    #[error("the file is damaged: {0}")]
    Damaged(&'static str),
    #[error("the file has invalid content: {0}")]
    Content(String),
}

impl TopologyCache {
    /// Uses `dir` for the topology of the cluster that `identity` belongs to. Creates the directory if it
    /// does not exist.
    pub fn open(dir: &Path, identity: impl Into<LiveIdentity>) -> Result<Self, TopologyCacheError> {
        let cache = Self {
            dir: dir.to_owned(),
            identity: identity.into(),
        };
        let prepared = durable::create_dir(dir).and_then(|()| cache.rename_old_file());
        prepared.map_err(|source| TopologyCacheError::Dir {
            dir: dir.to_owned(),
            source,
        })?;
        Ok(cache)
    }

    /// Gives the file of release c9e560e its current name, unless a later release has saved a newer one.
    fn rename_old_file(&self) -> io::Result<()> {
        let old = self.dir.join(OLD_FILE_NAME);
        let is_newer = |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with("topology-");
        if !old.is_file() || fs::read_dir(&self.dir)?.flatten().any(is_newer) {
            return Ok(());
        }
        durable::rename(&old, &self.path())
    }

    /// Returns the saved topology. If there is none, or if it cannot be read, returns an empty one. Errors are logged.
    pub fn load(&self) -> Topology {
        match self.read() {
            Ok(Some(topology)) => {
                tracing::info!(version = topology.version, "starting with the saved topology");
                topology
            }
            Ok(None) => Topology::default(),
            Err(error) => {
                let path = self.path();
                tracing::warn!(path = %path.display(), %error, "ignoring the saved topology");
                Topology::default()
            }
        }
    }

    /// Saves each new topology until `stop` is cancelled or the sender is dropped. Saves the last one before
    /// it returns.
    pub fn save_changes(
        self,
        mut topology: watch::Receiver<Arc<Topology>>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let saved = topology.borrow_and_update().clone();
        Box::pin(self.save_changes_since(saved, topology, stop))
    }

    async fn save_changes_since(
        self,
        mut saved: Arc<Topology>,
        mut topology: watch::Receiver<Arc<Topology>>,
        stop: CancellationToken,
    ) {
        let mut succeeded = true;
        loop {
            let ended = tokio::select! {
                changed = topology.changed() => changed.is_err(),
                () = stop.cancelled() => true,
            };
            if !ended {
                let _ = tokio::time::timeout(SAVE_DELAY, stop.cancelled()).await;
            }
            let newest = topology.borrow_and_update().clone();
            if !Arc::ptr_eq(&newest, &saved) {
                saved = newest.clone();
                succeeded = self.save(newest, succeeded).await;
            }
            if ended {
                return;
            }
        }
    }

    /// Saves a topology and returns whether this succeeded. Does not log a failure if the previous attempt failed, too.
    async fn save(&self, topology: Arc<Topology>, previous_succeeded: bool) -> bool {
        let this = self.clone();
        let result = mosec_tasks::spawn_blocking(move || this.write(&topology)).await;
        let error = match result {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        if previous_succeeded {
            tracing::warn!(dir = %self.dir.display(), error, "cannot save the topology");
        }
        false
    }

    /// Returns a file for each trusted CA. Their names contain the fingerprint, because a host may keep its directory
    /// when it joins another cluster.
    fn paths(&self) -> Vec<PathBuf> {
        let identity = self.identity.current();
        let fingerprints = identity.authorities().fingerprints().iter();
        fingerprints
            .map(|ca| self.dir.join(format!("topology-{ca}")))
            .collect()
    }

    /// Returns the file to read. While the CA is replaced, that of the new one may not exist yet.
    fn path(&self) -> PathBuf {
        let mut paths = self.paths();
        let position = paths.iter().rposition(|path| path.exists());
        paths.swap_remove(position.unwrap_or(0))
    }

    fn read(&self) -> Result<Option<Topology>, TopologyCacheError> {
        let bytes = match fs::read(self.path()) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        decode(&bytes).map(Some)
    }

    fn write(&self, topology: &Topology) -> io::Result<()> {
        let bytes = encode(topology);
        self.paths()
            .iter()
            .try_for_each(|path| durable::write(path, &bytes))
    }
}

fn encode(topology: &Topology) -> Vec<u8> {
    let body = proto::Topology::from(topology).encode_to_vec();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
    bytes.extend_from_slice(&body);
    bytes
}

fn decode(bytes: &[u8]) -> Result<Topology, TopologyCacheError> {
    let rest = bytes.strip_prefix(&MAGIC).ok_or(TopologyCacheError::Damaged(
        "it does not start with the expected bytes",
    ))?;
    let (crc, body) = rest
        .split_first_chunk()
        .ok_or(TopologyCacheError::Damaged("it is truncated"))?;
    if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
        return Err(TopologyCacheError::Damaged("its checksum is wrong"));
    }
    let topology =
        proto::Topology::decode(body).map_err(|error| TopologyCacheError::Content(error.to_string()))?;
    Topology::try_from(topology).map_err(|error| TopologyCacheError::Content(error.to_string()))
}

#[cfg(test)]
mod tests {
    use mosec_tls::{ClusterCa, Identity, Role};
    use proptest::prelude::*;

    use super::*;

    fn identity() -> Identity {
        let ca = ClusterCa::create().unwrap();
        ca.issue(Role::Agent, "a").unwrap()
    }

    fn topology(version: u64) -> Topology {
        Topology {
            version,
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn the_last_topology_is_saved() {
        let dir = tempfile::tempdir().unwrap();
        let cache = TopologyCache::open(&dir.path().join("state"), identity()).unwrap();
        assert_eq!(cache.load(), Topology::default());
        let (sender, receiver) = watch::channel(Arc::new(topology(3)));
        let stop = CancellationToken::new();
        let saving = tokio::spawn(cache.clone().save_changes(receiver, stop.clone()));
        sender.send_replace(Arc::new(topology(4)));
        stop.cancel();
        saving.await.unwrap();
        assert_eq!(cache.load(), topology(4));
        drop(sender);
    }

    #[test]
    fn each_cluster_has_its_own_topology() {
        let dir = tempfile::tempdir().unwrap();
        let first = TopologyCache::open(dir.path(), identity()).unwrap();
        first.write(&topology(7)).unwrap();
        let second = TopologyCache::open(dir.path(), identity()).unwrap();
        assert_eq!(second.load(), Topology::default());
        second.write(&topology(3)).unwrap();
        assert_eq!((first.load(), second.load()), (topology(7), topology(3)));
    }

    #[test]
    fn the_file_without_a_fingerprint_is_used_unless_it_is_outdated() {
        let dir = tempfile::tempdir().unwrap();
        for (saved, loaded) in [(7, 7), (3, 0)] {
            fs::write(dir.path().join("topology"), encode(&topology(saved))).unwrap();
            let cache = TopologyCache::open(dir.path(), identity()).unwrap();
            assert_eq!(cache.load(), topology(loaded));
        }
    }

    #[test]
    fn damaged_files_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let cache = TopologyCache::open(dir.path(), identity()).unwrap();
        cache.write(&topology(7)).unwrap();
        let valid = fs::read(cache.path()).unwrap();
        for at in 0..valid.len() {
            let mut damaged = valid.clone();
            damaged[at] ^= 0x10;
            fs::write(cache.path(), &damaged).unwrap();
            assert_eq!(cache.load(), Topology::default(), "byte {at}");
        }
        fs::write(cache.path(), &valid[..valid.len() - 1]).unwrap();
        assert_eq!(cache.load(), Topology::default());
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_rejected(bytes: Vec<u8>) {
            let _ = decode(&[MAGIC.as_slice(), &crc32fast::hash(&bytes).to_le_bytes(), &bytes].concat());
            prop_assert!(bytes.starts_with(&MAGIC) || decode(&bytes).is_err());
        }
    }
}
