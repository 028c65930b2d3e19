//! Reads and writes backup files.
//!
//! A file starts with a signature (8 bytes), followed by sections. Each section consists of its kind (1 byte), the
//! length of its content (8 bytes, little endian), the content, and the SHA-256 of these three. The sections are:
//!
//! 1. the header as JSON
//! 2. the state as a record of [`crate::raft::codec`]
//! 3. for each bundle that the header lists, in the same order: its bytes, or the reason why it is missing
//! 4. the SHA-256 of everything before this section
//!
//! Nothing follows the last section.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use mosec_bundle::weights::FileList;
use mosec_scheduler::state::{Formats, Model};
use mosec_types::BundleId;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::{Deserialize, Serialize};

use super::missing::MissingBundle;
use crate::raft::codec::{self, CodecError};

const MAGIC: [u8; 8] = *b"msecbkp1";
const HEAD_BYTES: usize = 9;
/// Version of the file layout that this build reads and writes.
const LAYOUT: u32 = 1;
/// Maximum size of the header. Enough for the IDs of about a million bundles and parts of model files.
const MAX_HEADER_BYTES: u64 = 64 << 20;
/// Maximum size of the state. A hundred times the state of the largest cluster that was measured.
const MAX_STATE_BYTES: u64 = 1 << 30;

/// Maximum length of the reason why a bundle is missing. Enough for a line per member.
pub(crate) const MAX_REASON_BYTES: usize = 4096;

/// The content of a section.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum SectionKind {
    Header = b'H',
    State = b'S',
    Bundle = b'B',
    /// The reason why a bundle is missing, in place of the bundle.
    Missing = b'M',
    End = b'E',
}

impl SectionKind {
    fn max_bytes(self) -> u64 {
        match self {
            Self::Header => MAX_HEADER_BYTES,
            Self::State => MAX_STATE_BYTES,
            Self::Bundle => mosec_bundle::MAX_BYTES,
            Self::Missing => MAX_REASON_BYTES as u64,
            Self::End => SHA256_OUTPUT_LEN as u64,
        }
    }
}

/// Describes a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// Version of the file layout.
    pub layout: u32,
    pub cluster_id: String,
    /// Version of the build that created the backup.
    pub build: String,
    /// The current format of commands and state.
    pub format: u8,
    /// Time of the backup in milliseconds since 1970, on the clock of the member that created it.
    pub taken_at_unix_ms: u64,
    /// The member that created the backup. It was the leader.
    pub member: u64,
    /// `host:port` of each voting member at the time of the backup. Empty in files from earlier builds.
    #[serde(default)]
    pub members: BTreeMap<u64, String>,
    /// The leader's term.
    pub term: u64,
    /// The state includes all entries up to this index, and possibly later ones.
    pub index: u64,
    /// Index of the last entry in the leader's log at the time of the backup. The leader may have written more
    /// entries afterwards. Restored members therefore skip many indexes after this one.
    pub last_index: u64,
    /// The bundles that the state references. The file contains them, or the reasons why they are missing, in this
    /// order.
    pub bundles: Vec<BundleId>,
}

/// Encodes a backup, one section after another.
pub(crate) struct Encoder {
    /// Checksum of everything that has been encoded.
    file_hash: Context,
}

impl Encoder {
    /// Returns an encoder and the first bytes of the file.
    pub(crate) fn begin() -> (Self, Bytes) {
        let mut file_hash = Context::new(&SHA256);
        file_hash.update(&MAGIC);
        (Self { file_hash }, Bytes::from_static(&MAGIC))
    }

    /// Returns the parts of a section, in order.
    pub(crate) fn section(&mut self, kind: SectionKind, content: Bytes) -> [Bytes; 3] {
        let [head, content, sum] = encode_section(kind, content);
        for part in [&head, &content, &sum] {
            self.file_hash.update(part);
        }
        [head, content, sum]
    }

    /// Returns the parts of the last section, in order.
    pub(crate) fn end(self) -> [Bytes; 3] {
        let sum = self.file_hash.finish();
        encode_section(SectionKind::End, Bytes::copy_from_slice(sum.as_ref()))
    }
}

fn encode_section(kind: SectionKind, content: Bytes) -> [Bytes; 3] {
    let mut head = [0; HEAD_BYTES];
    head[0] = kind as u8;
    head[1..].copy_from_slice(&(content.len() as u64).to_le_bytes());
    let sum = checksum(&head, &content);
    [Bytes::copy_from_slice(&head), content, sum]
}

fn checksum(head: &[u8], content: &[u8]) -> Bytes {
    let mut sum = Context::new(&SHA256);
    sum.update(head);
    sum.update(content);
    Bytes::copy_from_slice(sum.finish().as_ref())
}

/// Why a backup file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{} could not be read", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error("{} is not a backup: it does not start with the signature of backups", .0.display())]
    NotABackup(PathBuf),
    #[error("{} is truncated in {part}: the backup did not finish, or the file was not copied completely", path.display())]
    Truncated { path: PathBuf, part: String },
    #[error("{} is damaged in {part}: {problem}", path.display())]
    Damaged {
        path: PathBuf,
        part: String,
        problem: String,
    },
    #[error("{} has layout {found}, but this build reads only layout {LAYOUT}: use the build that created it, or a later one", path.display())]
    Layout { path: PathBuf, found: u32 },
    #[error("cannot load the state in {}", path.display())]
    State {
        path: PathBuf,
        #[source]
        problem: CodecError,
    },
}

/// The content of a backup.
#[derive(Debug)]
pub struct Contents {
    pub header: Header,
    pub model: Model,
    /// Bundles that no member could provide.
    pub missing: Vec<MissingBundle>,
    /// Size of the file.
    pub bytes: u64,
}

/// Checks a whole backup. Blocks. Holds at most one bundle in memory at a time.
pub fn check(path: &Path) -> Result<Contents, BackupError> {
    read(path, |_, _| Ok(()))
}

/// Like [`check`], and passes each bundle to `bundle` after checking it.
pub(super) fn read<E: From<BackupError>>(
    path: &Path,
    mut bundle: impl FnMut(BundleId, Bytes) -> Result<(), E>,
) -> Result<Contents, E> {
    let mut reader = Reader::open(path)?;
    let header = reader.read_header()?;
    let state = reader.read_section(SectionKind::State, "the state")?;
    let model = decode_model(&state).map_err(|problem| BackupError::State {
        path: path.to_owned(),
        problem,
    })?;
    drop(state);
    let listed: BTreeSet<_> = header.bundles.iter().copied().collect();
    if let Some(unlisted) = model.bundles().difference(&listed).next() {
        let problem = format!("the state needs bundle {}, which is not listed", unlisted.short());
        return Err(reader.damaged("the header", problem).into());
    }
    let (list_ids, mut lists, mut missing) = (model.file_lists(), Vec::new(), Vec::new());
    for (number, &id) in (1..).zip(&header.bundles) {
        let part = format!("bundle {} ({number} of {})", id.short(), header.bundles.len());
        let (kind, content) = reader.read_section_of(&[SectionKind::Bundle, SectionKind::Missing], &part)?;
        if kind == SectionKind::Missing {
            let reason = String::from_utf8_lossy(&content).into_owned();
            missing.push((id, reason));
            continue;
        }
        let content = Bytes::from(content);
        let found = mosec_bundle::id_of(&content);
        if found != id {
            return Err(reader
                .damaged(&part, format!("the content is that of bundle {}", found.short()))
                .into());
        }
        if list_ids.contains(&id) {
            let list =
                FileList::decode(&content).map_err(|error| reader.damaged(&part, error.to_string()))?;
            let parts = BTreeSet::from_iter(list.part_ids());
            if !parts.is_subset(&listed) {
                return Err(reader
                    .damaged(&part, "it needs parts that are not listed".to_owned())
                    .into());
            }
            lists.push((id, parts));
        }
        bundle(id, content)?;
    }
    let missing = missing
        .into_iter()
        .map(|(id, reason)| MissingBundle::new(id, reason, &model, &lists))
        .collect();
    let bytes = reader.finish()?;
    Ok(Contents {
        header,
        model,
        missing,
        bytes,
    })
}

fn decode_model(record: &[u8]) -> Result<Model, CodecError> {
    let model: Model = codec::decode_as(Formats::BUILD, record)?;
    Formats::BUILD.check(model.format)?;
    Ok(model)
}

struct Reader {
    path: PathBuf,
    file: BufReader<File>,
    /// Number of bytes that have not been read yet.
    remaining_bytes: u64,
    /// Size of the file.
    bytes: u64,
    /// Checksum of everything that has been read before the last section.
    file_hash: Context,
}

impl Reader {
    fn open(path: &Path) -> Result<Self, BackupError> {
        let failed = |source| BackupError::Io {
            path: path.to_owned(),
            source,
        };
        let file = File::open(path).map_err(failed)?;
        let bytes = file.metadata().map_err(failed)?.len();
        let mut reader = Self {
            path: path.to_owned(),
            file: BufReader::new(file),
            remaining_bytes: bytes,
            bytes,
            file_hash: Context::new(&SHA256),
        };
        let magic = reader.read_bytes(MAGIC.len() as u64, "the signature");
        match magic {
            Ok(magic) if magic == MAGIC => {
                reader.file_hash.update(&magic);
                Ok(reader)
            }
            Err(error @ BackupError::Io { .. }) => Err(error),
            _ => Err(BackupError::NotABackup(reader.path)),
        }
    }

    fn read_header(&mut self) -> Result<Header, BackupError> {
        #[derive(Deserialize)]
        struct Layout {
            layout: u32,
        }
        let part = "the header";
        let content = self.read_section(SectionKind::Header, part)?;
        let Layout { layout } =
            serde_json::from_slice(&content).map_err(|error| self.damaged(part, error))?;
        if layout != LAYOUT {
            return Err(BackupError::Layout {
                path: self.path.clone(),
                found: layout,
            });
        }
        serde_json::from_slice(&content).map_err(|error| self.damaged(part, error))
    }

    /// Returns the content of the next section, which must be of `kind`.
    fn read_section(&mut self, kind: SectionKind, part: &str) -> Result<Vec<u8>, BackupError> {
        Ok(self.read_section_of(&[kind], part)?.1)
    }

    /// Returns the next section, which must be of one of `kinds`.
    fn read_section_of(
        &mut self,
        kinds: &[SectionKind],
        part: &str,
    ) -> Result<(SectionKind, Vec<u8>), BackupError> {
        let head = self.read_bytes(HEAD_BYTES as u64, part)?;
        let (found, length) = head.split_first_chunk().map_or((0, 0), |([found], length)| {
            (*found, length.try_into().map_or(0, u64::from_le_bytes))
        });
        let kind = kinds.iter().copied().find(|&kind| kind as u8 == found);
        let Some(kind) = kind.filter(|kind| length <= kind.max_bytes()) else {
            return Err(self.damaged(part, "unexpected kind or length of the section"));
        };
        let content = self.read_bytes(length, part)?;
        let sum = self.read_bytes(SHA256_OUTPUT_LEN as u64, part)?;
        if sum != checksum(&head, &content) {
            return Err(self.damaged(part, "its checksum does not match"));
        }
        if kind != SectionKind::End {
            for bytes in [&head, &content, &sum] {
                self.file_hash.update(bytes);
            }
        }
        Ok((kind, content))
    }

    /// Reads the last section and checks that the file ends after it. Returns the size of the file.
    fn finish(mut self) -> Result<u64, BackupError> {
        let part = "the final checksum";
        let sum = self.read_section(SectionKind::End, part)?;
        if sum != self.file_hash.clone().finish().as_ref() {
            return Err(self.damaged(part, "it does not match the content of the file"));
        }
        match self.remaining_bytes {
            0 => Ok(self.bytes),
            more => Err(self.damaged(part, format!("{more} bytes follow it"))),
        }
    }

    fn read_bytes(&mut self, length: u64, part: &str) -> Result<Vec<u8>, BackupError> {
        if length > self.remaining_bytes {
            return Err(BackupError::Truncated {
                path: self.path.clone(),
                part: part.to_owned(),
            });
        }
        let mut bytes = Vec::new();
        let read = self.file.by_ref().take(length).read_to_end(&mut bytes);
        let read = read.map_err(|source| BackupError::Io {
            path: self.path.clone(),
            source,
        })?;
        self.remaining_bytes -= length;
        if read as u64 != length {
            return Err(BackupError::Truncated {
                path: self.path.clone(),
                part: part.to_owned(),
            });
        }
        Ok(bytes)
    }

    fn damaged(&self, part: &str, problem: impl ToString) -> BackupError {
        BackupError::Damaged {
            path: self.path.clone(),
            part: part.to_owned(),
            problem: problem.to_string(),
        }
    }
}

impl Header {
    pub(crate) const LAYOUT: u32 = LAYOUT;
}
