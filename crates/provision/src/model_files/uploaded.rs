//! Gets the files of a `path` from the control plane (ADR 63). Never opens this path, which is only a name here.
//!
//! As in the downloader, each file is a hard link to a blob, and every step can be interrupted and repeated.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use mosec_api::ControlClient;
use mosec_bundle::weights::{FileList, ListedFile, PART_BYTES, Part};
use mosec_bundle::{format_size, id_of};
use mosec_types::BundleId;
use mosec_types::spec::ModelFiles;

use super::downloader::Failure;
use crate::code::{disk, space};

// `transfer.py` of the downloader has the same values, with their reasons.
pub(super) const VERIFIED_TIME: Duration = Duration::from_secs(1_000_000_000);
const MODE: u32 = 0o600;
pub(super) const RESERVED_BYTES: u64 = 64 << 20;

/// Downloads missing and damaged parts into `dir/snapshots/DIGEST`. Needs no control plane if there are none.
///
/// `headroom`: bytes that the download must leave free. `reads_all`: whether to read the files that look intact.
pub(super) async fn fetch(
    control: &ControlClient,
    model: &ModelFiles,
    dir: &Path,
    blobs: &Path,
    headroom: u64,
    reads_all: bool,
    on_progress: impl Fn(String),
) -> Result<(), Failure> {
    let id = model
        .list_id()
        .ok_or_else(|| "they are not pinned: deploy them with `mosectl`".to_owned())?;
    let list = read_list(control, id, dir).await?;
    let (size, root, store) = (
        list.size(),
        dir.join("snapshots").join(id.to_string()),
        blobs.to_owned(),
    );
    let find_missing = move |root: &Path| {
        if reads_all {
            list.files
                .iter()
                .try_for_each(|file| mark_if_damaged(file, root))?;
        }
        link_missing(list, root, &store)
    };
    let (missing, needed) = on_disk(&root, find_missing).await?;
    check_space(blobs, needed, headroom).await?;
    let mut done = size - missing.iter().map(|file| file.size).sum::<u64>();
    for listed in missing {
        let (path, length, mode) = (root.join(&listed.path), listed.size, mode_of(&listed));
        // A write that is cancelled keeps the file, and thus its lock, until it has finished.
        let Some(file) = on_disk(&path, move |path| lock(path, length, mode)).await? else {
            done += length;
            continue;
        };
        for part in Vec::from_iter(listed.ranges()) {
            on_progress(format!(
                "{}% of {} from {}",
                done * 100 / size,
                format_size(size),
                model.name()
            ));
            complete_part(control, &path, file.clone(), part).await?;
            done += part.size as u64;
        }
        on_disk(&path, move |_| {
            file.set_len(length)?;
            file.sync_all()?;
            file.set_modified(UNIX_EPOCH + VERIFIED_TIME)
        })
        .await?;
    }
    Ok(())
}

async fn read_list(control: &ControlClient, id: BundleId, dir: &Path) -> Result<FileList, Failure> {
    let path = dir.join("files.json");
    let saved = on_disk(&path, move |path| {
        Ok(fs::read(path).ok().filter(|bytes| id_of(bytes) == id))
    })
    .await?;
    let is_new = saved.is_none();
    let bytes = match saved {
        Some(bytes) => bytes.into(),
        None => download(control, id).await?,
    };
    on_disk(dir, move |dir| {
        if is_new {
            check_content(id_of(&bytes) == id)?;
            fs::create_dir_all(dir)?;
            mosec_files::durable::write(&path, &bytes)?;
        }
        FileList::decode(&bytes).map_err(io::Error::other)
    })
    .await
}

async fn complete_part(
    control: &ControlClient,
    path: &Path,
    file: Arc<File>,
    part: Part,
) -> Result<(), Failure> {
    let reader = file.clone();
    if on_disk(path, move |_| Ok(has_part(&reader, &part))).await? {
        return Ok(());
    }
    // Other downloads may have taken the space since the start.
    check_space(path, part.size as u64, 0).await?;
    let bytes = download(control, part.id).await?;
    on_disk(path, move |_| {
        check_content(bytes.len() == part.size && id_of(&bytes) == part.id)?;
        file.write_all_at(&bytes, part.offset)
    })
    .await
}

/// A part that cannot be read counts as missing, because a write can replace a bad sector.
fn has_part(file: &File, part: &Part) -> bool {
    let mut bytes = vec![0; part.size];
    file.read_exact_at(&mut bytes, part.offset).is_ok() && id_of(&bytes) == part.id
}

/// Takes the time of verified files from one with the wrong content.
fn mark_if_damaged(listed: &ListedFile, root: &Path) -> io::Result<()> {
    match File::open(root.join(&listed.path)) {
        Ok(file) if !listed.ranges().all(|part| has_part(&file, &part)) => file.set_modified(UNIX_EPOCH),
        _ => Ok(()),
    }
}

async fn download(control: &ControlClient, id: BundleId) -> Result<Bytes, Failure> {
    let bytes = control.get_bundle(&id, PART_BYTES).await;
    bytes.map_err(|error| error.to_string().into())
}

fn check_content(is_right: bool) -> io::Result<()> {
    let problem = "the control plane has sent other bytes than the pinned ones: deploy the pipeline again";
    is_right.then_some(()).ok_or_else(|| io::Error::other(problem))
}

async fn check_space(path: &Path, needed: u64, headroom: u64) -> Result<(), Failure> {
    if needed == 0 {
        return Ok(());
    }
    let free = on_disk(path, space::measure).await?.free;
    match (needed + headroom.max(RESERVED_BYTES)).saturating_sub(free) {
        0 => Ok(()),
        bytes => Err(Failure {
            problem: format!(
                "the disk of {} lacks at least {}: free some space",
                path.display(),
                format_size(bytes)
            ),
            missing_bytes: Some(bytes),
            has_wrong_hash: false,
        }),
    }
}

async fn on_disk<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    disk::run(path, work).await.map_err(|error| Failure {
        problem: error.to_string(),
        missing_bytes: error.is_disk_full().then_some(RESERVED_BYTES),
        has_wrong_hash: false,
    })
}

/// Creates all files. Returns those that are not verified, and the space that they still need.
fn link_missing(list: FileList, root: &Path, blobs: &Path) -> io::Result<(Vec<ListedFile>, u64)> {
    let (mut missing, mut needed) = (Vec::new(), BTreeMap::new());
    for dir in list.empty_dirs.iter().map(|name| root.join(name)) {
        fs::create_dir_all(&dir)?;
        File::open(dir)?.set_modified(UNIX_EPOCH + VERIFIED_TIME)?;
    }
    let mut by_inode = BTreeMap::new();
    for file in list.files {
        let path = root.join(&file.path);
        while !path.try_exists()? {
            link(&file, &path, blobs)?;
        }
        let found = fs::metadata(&path)?;
        // The second download would overwrite the blob of the first, which other pipelines may share.
        let first = by_inode.entry(found.ino()).or_insert_with(|| file.clone());
        if first.parts != file.parts {
            return Err(io::Error::other(format!(
                "{:?} and {:?} are one file here, for example because case is ignored: rename one",
                first.path, file.path
            )));
        }
        if !is_verified(&found, file.size, mode_of(&file)) {
            needed.insert(found.ino(), file.size.saturating_sub(found.len()));
            missing.push(file);
        }
    }
    Ok((missing, needed.values().sum()))
}

/// Pipelines share a blob, because the control plane has checked that each deployer has its content.
fn link(file: &ListedFile, path: &Path, blobs: &Path) -> io::Result<()> {
    let parts: String = file.parts.iter().map(BundleId::to_string).collect();
    let suffix = if file.is_executable { "-executable" } else { "" };
    let blob = blobs.join(format!(
        "uploaded-{}-{}{suffix}",
        id_of(parts.as_bytes()),
        file.size
    ));
    fs::create_dir_all(mosec_files::durable::parent(path))?;
    fs::create_dir_all(blobs)?;
    if !blob.exists() {
        File::options().append(true).create(true).mode(MODE).open(&blob)?;
    }
    match fs::hard_link(blob, path) {
        // The store removes blobs without a link at any time, and another stage may fill the same view.
        Err(error) if error.kind() == io::ErrorKind::NotFound || path.exists() => Ok(()),
        result => result,
    }
}

/// Waits until no other download writes the file. Returns `None` if it is complete then.
fn lock(path: &Path, size: u64, mode: u32) -> io::Result<Option<Arc<File>>> {
    fs::set_permissions(path, Permissions::from_mode(mode))?;
    let file = File::options().read(true).write(true).open(path)?;
    file.lock()?;
    Ok((!is_verified(&file.metadata()?, size, mode)).then(|| Arc::new(file)))
}

fn mode_of(file: &ListedFile) -> u32 {
    if file.is_executable { MODE | 0o100 } else { MODE }
}

fn is_verified(found: &fs::Metadata, size: u64, mode: u32) -> bool {
    (found.len(), found.modified().ok(), found.mode() & 0o777)
        == (size, Some(UNIX_EPOCH + VERIFIED_TIME), mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_names_of_one_file_cannot_have_different_contents() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("a")).unwrap();
        // This fails if the file system really ignores case.
        let _ = std::os::unix::fs::symlink("a", dir.path().join("A"));
        let link_with = |second: &str| {
            let files = [("a/x", "1"), ("A/x", second)].map(|(path, content)| ListedFile {
                path: path.into(),
                size: 1,
                parts: vec![id_of(content.as_bytes())],
                is_executable: false,
            });
            let list = FileList {
                files: files.into(),
                empty_dirs: Vec::new(),
            };
            link_missing(list, dir.path(), &dir.path().join("blobs"))
        };
        link_with("1").unwrap();
        let error = link_with("2").unwrap_err().to_string();
        assert!(error.starts_with(r#""a/x" and "A/x" are one file"#), "{error}");
    }
}
