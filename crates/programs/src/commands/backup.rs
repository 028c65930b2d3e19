//! `mosectl backup`: saves the control plane's state and code to a file.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use mosec_api::BackupStream;
use mosec_cli::failure::{Exit, Failure, Result};
use mosec_cli::options::stdio::Input;
use mosec_cli::options::{Output, stdio};
use mosec_cli::terminal;
use mosec_control_plane::backup;
use mosec_files::durable;
use mosectl::connect::{Connection, connect};
use tempfile::NamedTempFile;

use crate::backup_report as report;
use crate::backup_report::BackupReport;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl backup /backups/monday.backup
  mosectl backup - > monday.backup         to standard output, for example over ssh
  mosectl backup --check /backups/monday.backup")]
pub(crate) struct Args {
    /// File to create, which must not exist yet, or `-` for standard output. With --check: the backup to check, or `-`
    /// for standard input.
    file: PathBuf,
    /// Check every byte of an existing backup and show its contents. Does not contact the control plane.
    #[arg(long)]
    check: bool,
    /// Accept a backup even if code bundles that revisions need are missing.
    #[arg(long)]
    allow_missing: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) async fn run(args: Args) -> Result {
    let Args {
        file,
        check,
        allow_missing,
        output,
        connection,
    } = args;
    if check {
        let input = Input::open(file)?;
        let contents = check_backup(input.path()).await?;
        terminal::print(&format_report(&contents, output)?)?;
        warn_of_missing_bundles(&contents);
        return ensure_complete(&contents, allow_missing);
    }
    let is_stdio = stdio::is_stdio(&file);
    if is_stdio {
        stdio::reject_terminal()?;
    } else if file.exists() {
        return Err(Failure::usage(format!(
            "{} already exists: choose another file",
            file.display()
        )));
    }
    let stream = connect(&connection)?.client.backup().await?;
    let contents = if is_stdio {
        let (temporary, contents) = download(stream, &std::env::temp_dir(), allow_missing).await?;
        stdio::copy_to_stdout(temporary.path())?;
        terminal::print_to_stderr(&format_report(&contents, output)?);
        contents
    } else {
        let contents = save(stream, &file, allow_missing).await?;
        terminal::print(&format_report(&contents, output)?)?;
        contents
    };
    warn_of_missing_bundles(&contents);
    Ok(())
}

fn format_report(contents: &backup::Contents, output: Output) -> Result<String> {
    output.format(&BackupReport::from(contents), report::render)
}

/// Writes the backup to a temporary file next to `path`. Renames it to `path` once it is complete and checked.
async fn save(stream: BackupStream, path: &Path, allow_missing: bool) -> Result<backup::Contents> {
    let dir = durable::parent(path);
    let failed = || format!("cannot write {}", path.display());
    let (file, contents) = download(stream, dir, allow_missing).await?;
    file.persist_noclobber(path).with_context(failed)?;
    // Without this, a power failure may lose the new file name.
    durable::sync(dir).with_context(failed)?;
    Ok(contents)
}

/// Writes the backup to a temporary file in `dir` and checks it.
async fn download(
    mut stream: BackupStream,
    dir: &Path,
    allow_missing: bool,
) -> Result<(NamedTempFile, backup::Contents)> {
    let failed = || format!("cannot write the backup in {}", dir.display());
    let mut file = tempfile::Builder::new()
        .prefix(".mosec-backup-")
        .tempfile_in(dir)
        .with_context(failed)?;
    while let Some(bytes) = stream.next().await? {
        file.write_all(&bytes).with_context(failed)?;
    }
    file.as_file().sync_all().with_context(failed)?;
    let contents = check_backup(file.path()).await?;
    ensure_complete(&contents, allow_missing).inspect_err(|_| warn_of_missing_bundles(&contents))?;
    Ok((file, contents))
}

/// Prints a warning for each code bundle that the backup lacks.
pub(super) fn warn_of_missing_bundles(contents: &backup::Contents) {
    for missing in &contents.missing {
        terminal::print_to_stderr(&format!(
            "warning: {}\n",
            terminal::sanitize(&missing.to_string())
        ));
    }
}

/// Returns an error if the backup lacks a bundle that a revision needs, unless `allow_missing` is set.
fn ensure_complete(contents: &backup::Contents, allow_missing: bool) -> Result {
    let missing = contents.missing.iter();
    match missing.filter(|missing| !missing.needed_by.is_empty()).count() {
        0 => Ok(()),
        _ if allow_missing => Ok(()),
        count => {
            let error = anyhow!("the backup lacks {count} of the code bundles that revisions need");
            let hint =
                "deploy their pipelines again and repeat the backup, or accept it with --allow-missing";
            Err(Failure::new(Exit::Failed, error).hint(hint))
        }
    }
}

async fn check_backup(path: &Path) -> Result<backup::Contents> {
    let path = path.to_owned();
    let checked = tokio::task::spawn_blocking(move || backup::check(&path)).await;
    Ok(checked.map_err(|panic| anyhow!("cannot check the backup: {panic}"))??)
}
