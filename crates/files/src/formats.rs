//! Recognizes files and results that are not JSON, so that messages can name their format. Pure.

use serde::de::IgnoredAny;

/// The advice for a table in the place of JSON lines.
pub const TABLE_ADVICE: &str = "send a table with `mosectl batch --from csv`";

const UPLOAD: &str = "send a directory of such files with `mosectl batch`";
const PARQUET: &str = "convert it with `duckdb -c \"COPY (FROM 'in.parquet') TO 'out.jsonl'\"`";
const ARROW: &str = "convert it with `polars.read_ipc('in.arrow').write_ndjson('out.jsonl')`";
const SQLITE: &str = "export a table with `sqlite3 -csv -header FILE 'SELECT * FROM name'`";
const WORKBOOK: &str = "save the sheet as CSV, or convert it with `ssconvert FILE out.csv`";
const ZIP: &str = "save a sheet as CSV, as `ssconvert FILE out.csv` does, or unpack an archive with `unzip`";

/// The first bytes, in which `?` is any byte, and then the extension, the name and the advice.
const SIGNATURES: &[(&[u8], &str, &str, &str)] = &[
    (b"\x1f\x8b", "gz", "compressed", "unpack it with `gunzip`"),
    (
        b"\x28\xb5\x2f\xfd",
        "zst",
        "compressed",
        "unpack it with `unzstd`",
    ),
    (b"\xfd7zXZ", "xz", "compressed", "unpack it with `unxz`"),
    (b"BZh?1AY&SY", "bz2", "compressed", "unpack it with `bunzip2`"),
    (b"PK\x03\x04", "zip", "an Excel workbook or a ZIP archive", ZIP),
    (b"\xd0\xcf\x11\xe0", "xls", "an Excel or Office file", WORKBOOK),
    (b"PAR1\x15", "parquet", "a Parquet table", PARQUET),
    (b"ARROW1\0", "arrow", "an Arrow table", ARROW),
    (b"SQLite format 3\0", "db", "a SQLite database", SQLITE),
    (b"\x93NUMPY", "npy", "a NumPy array", UPLOAD),
    (b"%PDF-", "pdf", "a PDF document", UPLOAD),
    (b"\x89PNG", "png", "a PNG image", UPLOAD),
    (b"\xff\xd8\xff", "jpg", "a JPEG image", UPLOAD),
    (b"GIF8?a", "gif", "a GIF image", UPLOAD),
    (b"II*\0", "tiff", "a TIFF image", UPLOAD),
    (b"RIFF????WEBP", "webp", "a WebP image", UPLOAD),
    (b"RIFF????WAVE", "wav", "WAV audio", UPLOAD),
    (b"ID3?\0", "mp3", "MP3 audio", UPLOAD),
    (b"fLaC\0", "flac", "FLAC audio", UPLOAD),
    (b"OggS\0", "ogg", "Ogg audio", UPLOAD),
    (b"\0\0\0?ftyp", "mp4", "MP4 or HEIF media", UPLOAD),
];
const TAR_MAGIC: std::ops::Range<usize> = 256..262;

/// A format that is not text.
#[derive(Debug, thiserror::Error)]
#[error("the file is {name}: {advice}")]
pub struct Binary {
    pub extension: &'static str,
    name: &'static str,
    advice: &'static str,
}

impl Binary {
    /// Recognizes a file by its first 512 bytes.
    pub fn of(start: &[u8]) -> Option<Self> {
        let starts_with = |magic: &[u8]| {
            start.len() >= magic.len() && magic.iter().zip(start).all(|(a, b)| *a == b'?' || a == b)
        };
        let (_, extension, name, advice) = match start.get(TAR_MAGIC) {
            Some(magic @ b"\0ustar") => (magic, "tar", "a tar archive", "unpack it with `tar -xf`"),
            _ => *SIGNATURES.iter().find(|signature| starts_with(signature.0))?,
        };
        Some(Self {
            extension,
            name,
            advice,
        })
    }
}

/// Returns whether the start of a file has cells with separators, and cannot be JSON lines.
pub(crate) fn is_table(text: &str) -> bool {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let lines = Vec::from_iter(lines.take(20).map(|line| line.trim_end_matches(',')));
    let is_header = |line: &&str| !line.starts_with(|c: char| c.is_ascii_digit()) && !is_json(line);
    !lines.iter().any(|line| line.starts_with(['{', '[']))
        && lines.first().is_some_and(is_header)
        && lines.iter().any(|line| line.contains([',', ';', '\t']))
}

pub fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Returns a warning for a result that is not JSON, if its reader probably expects JSON.
pub fn why_not_json(text: &str) -> Option<&'static str> {
    let finite = text.replace("NaN", "0").replace("Infinity", "0");
    // Event streams may begin with comments.
    let lines = finite
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with(':'));
    let is_part = |line: &str| {
        line.starts_with("data:")
            || line.starts_with("event:")
            || (line.starts_with(['{', '[']) && is_json(line))
    };
    if is_json(&finite) {
        Some(
            "the result has NaN or Infinity, which JSON lacks, so it is a string: return finite numbers or None",
        )
    } else if lines.take(2).any(is_part) {
        Some("the result is a stream, so it is a string with all its parts: send \"stream\": false")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_no_binary_format() {
        for text in [
            "",
            "PAR1,PAR2",
            "ID3,name",
            "RIFF",
            "\"abcftyp\"",
            &"ustar".repeat(99),
        ] {
            assert!(Binary::of(text.as_bytes()).is_none(), "{text}");
        }
    }

    #[test]
    fn json_with_separators_is_no_table() {
        for text in [
            "\"a,b\"\n\"c\"",
            "\"a,b\",\n\"c\"",
            "# a, b\n{}",
            "[\n1,2]",
            "null\n\"a;b\"",
        ] {
            assert!(!is_table(text), "{text}");
        }
    }

    #[test]
    fn only_results_that_resemble_json_get_a_warning() {
        for (text, cause) in [
            ("{\"a\": [NaN, -Infinity]}", "NaN"),
            (": wait\n\nid: 1\ndata: a\n\n", "stream"),
            ("{}\n{}\n", "stream"),
        ] {
            assert!(why_not_json(text).unwrap().contains(cause));
        }
        assert_eq!(why_not_json("1\nNaN is no number"), None);
    }
}
