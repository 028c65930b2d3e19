//! Creates a member's data directory from a backup, while the control plane is stopped.
//!
//! A marker file is created first and removed last. While the marker exists, members do not start from the directory,
//! and the next restore replaces its content. All members of the new control plane get the same log id, snapshot and
//! vote. These depend only on the backup and on how often it was restored, so the members agree from the start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mosec_files::durable::{self, sync};
use mosec_scheduler::state::Model;
use mosec_scheduler::state::model::VERSION_GAP;
use openraft::{BasicNode, CommittedLeaderId, Membership};

use super::file::{self, BackupError, Contents, Header};
use crate::bundles::files::BundleFiles;
use crate::bundles::store::{BundleStore as _, StoreError};
use crate::raft::codec::{self, CodecError};
use crate::raft::store::kv::{Change, KvError, LogKv as _, MetaKey};
use crate::raft::store::log_store::Owner;
use crate::raft::store::sled_kv::SledKv;
use crate::raft::store::snapshot::{SnapshotDir, SnapshotError, StoredSnapshot};
use crate::raft::{LogId, MemberId, SnapshotMeta, StoredMembership, Vote};

/// Name of the file that marks an unfinished restore in a data directory.
pub const UNFINISHED_MARKER: &str = "restore-unfinished";
/// How long to wait for the lock of the log. Short, because no other process should use a log that is being created.
const LOG_LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// Directory that file systems create in an empty mount point.
const LOST_AND_FOUND: &str = "lost+found";
/// Subdirectories of a member's data directory.
const SUBDIRECTORIES: [&str; 3] = ["log", "snapshots", "bundles"];

/// The parameters of a restore.
#[derive(Debug, Clone)]
pub struct RestoreOptions {
    pub backup: PathBuf,
    pub data_dir: PathBuf,
    pub cluster_id: String,
    pub member: MemberId,
    /// `host:port` of every member of the new control plane, including this one. If empty, the backup's members are
    /// used.
    pub initial_members: BTreeMap<MemberId, String>,
    /// Whether `initial_members` may differ from the backup's members.
    pub new_members: bool,
    /// How many times this backup has been restored, including this time.
    pub attempt: u32,
}

/// The result of [`RestoreOptions::check`].
#[derive(Debug)]
pub struct RestorePlan {
    pub contents: Contents,
    /// Last log id of the restored state. The members' logs continue after it.
    pub last_log_id: LogId,
    /// `host:port` of every member of the new control plane.
    pub members: BTreeMap<MemberId, String>,
}

/// Why a data directory was not created.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("the backup is from cluster {found:?}, not from {wanted:?}")]
    Cluster { found: String, wanted: String },
    #[error("member {member} is not one of the members {}", format_members(members))]
    NotAMember {
        member: MemberId,
        members: BTreeMap<MemberId, String>,
    },
    #[error(
        "the backup has the members {}, but --initial-members has {}: leave out --initial-members, or add --new-members",
        format_members(members),
        format_members(initial_members)
    )]
    OtherMembers {
        members: BTreeMap<MemberId, String>,
        initial_members: BTreeMap<MemberId, String>,
    },
    #[error("the backup does not list the members: set them with --initial-members")]
    NoMembers,
    #[error("{} is not empty: it contains {found:?}; choose an empty directory", dir.display())]
    NotEmpty { dir: PathBuf, found: String },
    #[error("cannot access {}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("cannot store the code bundles")]
    Bundles(#[from] StoreError),
    #[error("cannot store the snapshot")]
    Snapshot(#[from] SnapshotError),
    #[error("cannot create the log")]
    Log(#[from] KvError),
    #[error("cannot encode the restored state")]
    Encode(#[from] CodecError),
}

/// Returns the log id after which the restored members continue.
///
/// Its term and index are higher than any that were used after the backup. Gateways and agents therefore accept the
/// restored state as newer than the one they know.
fn restored_log_id(header: &Header, model: &Model, attempt: u32) -> LogId {
    let bump = VERSION_GAP.saturating_mul(attempt.into());
    let term = header.term.saturating_add(bump);
    let last = header.last_index.max(header.index).max(model.version);
    // No member has the number 0, so this term never had a leader.
    LogId::new(CommittedLeaderId::new(term, 0), last.saturating_add(bump))
}

/// Formats members like the value of `--initial-members`.
fn format_members(members: &BTreeMap<MemberId, String>) -> String {
    let members = members
        .iter()
        .map(|(member, address)| format!("{member}={address}"));
    members.collect::<Vec<_>>().join(",")
}

impl RestoreOptions {
    /// Checks the whole backup, its cluster, the members and the data directory. Blocks. Writes nothing.
    pub fn check(&self) -> Result<RestorePlan, RestoreError> {
        check_data_dir(&self.data_dir)?;
        let contents = file::check(&self.backup)?;
        if contents.header.cluster_id != self.cluster_id {
            return Err(RestoreError::Cluster {
                found: contents.header.cluster_id,
                wanted: self.cluster_id.clone(),
            });
        }
        let members = self.members(&contents.header)?;
        let last_log_id = restored_log_id(&contents.header, &contents.model, self.attempt);
        Ok(RestorePlan {
            contents,
            last_log_id,
            members,
        })
    }

    /// Returns the members of the new control plane.
    ///
    /// Unless `new_members` is set, `initial_members` must match the backup, because the flag `--initial-members`
    /// may be outdated. For example, if it listed only the member itself, each member would start a separate cluster.
    fn members(&self, header: &Header) -> Result<BTreeMap<MemberId, String>, RestoreError> {
        let known = &header.members;
        let members = match (self.initial_members.is_empty(), known.is_empty()) {
            (true, true) => return Err(RestoreError::NoMembers),
            (true, false) => known,
            (false, false) if self.initial_members != *known && !self.new_members => {
                return Err(RestoreError::OtherMembers {
                    members: known.clone(),
                    initial_members: self.initial_members.clone(),
                });
            }
            (false, _) => &self.initial_members,
        };
        if !members.contains_key(&self.member) {
            return Err(RestoreError::NotAMember {
                member: self.member,
                members: members.clone(),
            });
        }
        Ok(members.clone())
    }
}

fn membership(members: &BTreeMap<MemberId, String>) -> Membership<MemberId, BasicNode> {
    let nodes: BTreeMap<_, _> = members
        .iter()
        .map(|(&member, address)| (member, BasicNode::new(address)))
        .collect();
    let voters: BTreeSet<_> = nodes.keys().copied().collect();
    Membership::new(vec![voters], nodes)
}

/// Creates the data directory. Blocks.
///
/// If a restore is interrupted, no member starts from the directory, and the next restore starts over.
pub fn restore(options: &RestoreOptions) -> Result<Contents, RestoreError> {
    let RestorePlan {
        mut contents,
        last_log_id,
        members,
    } = options.check()?;
    let dir = &options.data_dir;
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source| RestoreError::Io { path, source }
    };
    durable::create_dir(dir).map_err(failed(dir))?;
    let marker = dir.join(UNFINISHED_MARKER);
    File::create(&marker)
        .and_then(|file| file.sync_all())
        .map_err(failed(&marker))?;
    sync(dir).map_err(failed(dir))?;
    for part in SUBDIRECTORIES {
        let path = dir.join(part);
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(&path)(error)),
            _ => {}
        }
    }
    let bundles = BundleFiles::open(&dir.join("bundles"))?;
    file::read(&options.backup, |id, bytes| {
        bundles.put(&id, &bytes).map_err(RestoreError::from)
    })?;
    let taken_at = contents.header.taken_at_unix_ms;
    contents.model.prepare_restored(last_log_id.index, taken_at);
    let snapshots = SnapshotDir::open(&dir.join("snapshots"))?;
    snapshots.save(&StoredSnapshot {
        meta: SnapshotMeta {
            last_log_id: Some(last_log_id),
            last_membership: StoredMembership::new(Some(last_log_id), membership(&members)),
            snapshot_id: format!("restored-{}", last_log_id.index),
        },
        state: codec::encode_as(contents.model.format, &contents.model)?,
    })?;
    write_log(options, last_log_id)?;
    for part in SUBDIRECTORIES {
        let path = dir.join(part);
        sync(&path).map_err(failed(&path))?;
    }
    sync(dir).map_err(failed(dir))?;
    fs::remove_file(&marker).map_err(failed(&marker))?;
    sync(dir).map_err(failed(dir))?;
    Ok(contents)
}

/// Creates an empty log that continues after `last_log_id`. The vote is in the term of `last_log_id`, so the member
/// can vote in every later term.
fn write_log(options: &RestoreOptions, last_log_id: LogId) -> Result<(), RestoreError> {
    let owner = Owner {
        cluster_id: options.cluster_id.clone(),
        member: options.member,
    };
    let vote = Vote::new(last_log_id.leader_id.term, last_log_id.leader_id.node_id);
    let kv = SledKv::open(&options.data_dir.join("log"), LOG_LOCK_TIMEOUT)?;
    kv.write(vec![
        Change::PutMeta(MetaKey::CatchingUp, codec::encode(&false)?),
        Change::PutMeta(MetaKey::Vote, codec::encode(&vote)?),
        Change::PutMeta(MetaKey::Purged, codec::encode(&last_log_id)?),
        Change::PutMeta(MetaKey::Owner, codec::encode(&owner)?),
    ])?;
    kv.sync()?;
    Ok(())
}

/// Returns an error if the directory contains anything except the remains of an interrupted restore.
fn check_data_dir(dir: &Path) -> Result<(), RestoreError> {
    let failed = |source| RestoreError::Io {
        path: dir.to_owned(),
        source,
    };
    let items = match fs::read_dir(dir) {
        Ok(items) => items,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(failed(source)),
    };
    let mut names = BTreeSet::new();
    for item in items {
        names.insert(item.map_err(failed)?.file_name().to_string_lossy().into_owned());
    }
    let unfinished = names.contains(UNFINISHED_MARKER);
    let is_leftover =
        |name: &str| unfinished && (name == UNFINISHED_MARKER || SUBDIRECTORIES.contains(&name));
    let unexpected = names
        .into_iter()
        .find(|name| name != LOST_AND_FOUND && !is_leftover(name));
    match unexpected {
        Some(found) => Err(RestoreError::NotEmpty {
            dir: dir.to_owned(),
            found,
        }),
        None => Ok(()),
    }
}
