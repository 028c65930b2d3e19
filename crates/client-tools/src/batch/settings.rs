//! The files of the command, and the flags that describe them.

use std::path::{Path, PathBuf};

use encoding_rs::Encoding;

/// The value of a `--field` that stands for each file of a directory.
pub(super) const EACH_FILE: &str = "@";

#[derive(Debug, Default, clap::Args)]
pub struct Settings {
    /// JSON lines or a table (.csv, .tsv), also with gzip, or a directory of files, or - for standard input.
    pub(super) input: PathBuf,
    /// File for the results, which must not exist. Until it is complete, the directory RESULTS.partial has the progress.
    pub results: PathBuf,
    /// Run only the requests that have no result in an existing RESULTS, and update this file.
    #[arg(long)]
    pub(super) retry_failed: bool,
    /// Format of the input, if its name does not show it.
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub(super) from: Option<Format>,
    /// Format of the results. For a table or directory, the default follows the name of RESULTS.
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub(super) to: Option<Format>,
    /// Encoding of an input that is not Unicode, such as windows-1252.
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    pub(super) encoding: Option<&'static Encoding>,
    /// Line of a table that has the names of its columns, if the command cannot find it.
    #[arg(long, value_name = "LINE")]
    pub(super) header_line: Option<usize>,
    /// Meaning of the quotes in a table, if the file does not show it.
    #[arg(long, value_enum, value_name = "MEANING")]
    pub(super) quotes: Option<Quotes>,
    /// Decimal mark ("." or ",") of the tables that the command reads and writes, if the input does not show it.
    #[arg(long, value_name = "MARK", value_parser = parse_decimal_mark)]
    pub(super) decimal_mark: Option<char>,
    /// Field to send with each row or file. NAME=@ uploads each file in this field of a form.
    #[arg(short = 'F', long = "field", value_name = "NAME=VALUE", value_parser = parse_field)]
    pub(super) fields: Vec<(String, String)>,
    /// Write each result to a file in this directory. By default, images and audio go to RESULTS.files.
    #[arg(long, value_name = "DIR")]
    pub(super) result_files: Option<PathBuf>,
}

impl Settings {
    /// Returns the format that a flag or the name of the input states.
    pub(super) fn input_format(&self) -> Option<Format> {
        self.from.or(Format::of_name(&self.input))
    }

    pub(super) fn result_dir(&self) -> PathBuf {
        self.result_files
            .clone()
            .unwrap_or_else(|| with_suffix(&self.results, ".files"))
    }

    /// Returns the arguments that a command must repeat to continue, besides those that show in the hashes of its lines.
    pub(super) fn to_repeat(&self) -> Vec<String> {
        let directory = self.input.canonicalize().ok().filter(|path| path.is_dir());
        let mut all = Vec::from_iter(directory.map(|path| path.display().to_string()));
        all.extend(self.retry_failed.then(|| "--retry-failed".into()));
        all.extend(
            self.fields
                .iter()
                .map(|(name, value)| format!("--field {name}={value}")),
        );
        all.extend(
            self.result_files
                .iter()
                .map(|dir| format!("--result-files {}", dir.display())),
        );
        all
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    Jsonl,
    Csv,
    Tsv,
}

impl Format {
    pub(super) fn of_name(path: &Path) -> Option<Self> {
        let name = path.to_string_lossy().to_lowercase();
        match name.trim_end_matches(".gz").rsplit_once('.')?.1 {
            "jsonl" | "ndjson" | "json" => Some(Self::Jsonl),
            "csv" => Some(Self::Csv),
            "tsv" | "tab" => Some(Self::Tsv),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Quotes {
    /// Quotes enclose cells, as spreadsheets write them.
    Enclosing,
    /// Quotes are part of the text, and each line is a row.
    Literal,
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.to_owned();
    path.as_mut_os_string().push(suffix);
    path
}

fn parse_encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or("expected a name such as windows-1252, windows-1251, macintosh, shift_jis, gbk or euc-kr")
}

fn parse_decimal_mark(text: &str) -> Result<char, &'static str> {
    match text {
        "." => Ok('.'),
        "," => Ok(','),
        _ => Err(r#"expected "." or ",""#),
    }
}

fn parse_field(text: &str) -> Result<(String, String), &'static str> {
    let parts = text.split_once('=').filter(|(name, _)| !name.is_empty());
    let (name, value) = parts.ok_or("expected NAME=VALUE, such as language=de")?;
    Ok((name.into(), value.into()))
}
