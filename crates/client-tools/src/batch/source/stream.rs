//! Reads a file or a pipe several times, and undoes its compression and its encoding.

use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context as _, Result};
use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use mosec_cli::options::stdio::is_stdio;
use mosec_files::formats::Binary;

pub(in crate::batch) struct Stream {
    file: File,
    version: Option<(u64, SystemTime)>,
    is_gzip: bool,
    /// If `None`, the bytes stay as they are.
    pub(super) encoding: Option<&'static Encoding>,
}

impl Stream {
    pub(super) fn open(path: &Path, encoding: Option<&'static Encoding>) -> Result<Self> {
        let file = open_seekable(path)?;
        let mut stream = Self {
            version: version_of(&file),
            file,
            is_gzip: false,
            encoding: None,
        };
        stream.is_gzip = Binary::of(&stream.start()?).is_some_and(|format| format.extension == "gz");
        if stream.is_gzip {
            // The checksum is at the end, and damage would otherwise appear as invalid lines.
            io::copy(&mut stream.read()?, &mut io::sink())
                .context("the gzip file is damaged or incomplete")?;
        }
        match Binary::of(&stream.start()?) {
            Some(format) => Err(format.into()),
            None => Ok(Self { encoding, ..stream }),
        }
    }

    /// Also decodes UTF-16, which the reader of JSON lines does by itself.
    pub(super) fn detect_utf16(&mut self) -> io::Result<()> {
        self.encoding = self.encoding.or(match self.start()?[..] {
            [0xFF, 0xFE, ..] | [1..=0xFF, 0, ..] => Some(UTF_16LE),
            [0xFE, 0xFF, ..] | [0, ..] => Some(UTF_16BE),
            _ => None,
        });
        Ok(())
    }

    pub(super) fn read(&self) -> io::Result<Box<dyn Read>> {
        (&self.file).rewind()?;
        let mut bytes: Box<dyn Read> = Box::new(self.file.try_clone()?);
        if self.is_gzip {
            bytes = Box::new(MultiGzDecoder::new(bytes));
        }
        if self.encoding.is_some() {
            let mut decoder = DecodeReaderBytesBuilder::new();
            bytes = Box::new(decoder.encoding(self.encoding).bom_override(true).build(bytes));
        }
        Ok(bytes)
    }

    pub(super) fn has_changed(&self) -> bool {
        version_of(&self.file) != self.version
    }

    fn start(&self) -> io::Result<Vec<u8>> {
        let mut start = Vec::new();
        self.read()?.take(512).read_to_end(&mut start)?;
        Ok(start)
    }
}

fn version_of(file: &File) -> Option<(u64, SystemTime)> {
    let metadata = file.metadata().ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

/// Opens a file, or copies a pipe.
fn open_seekable(path: &Path) -> io::Result<File> {
    let mut source: Box<dyn Read> = match is_stdio(path) {
        true => Box::new(io::stdin()),
        false if path.is_file() => return File::open(path),
        false => Box::new(File::open(path)?),
    };
    let mut copy = tempfile::tempfile()?;
    io::copy(&mut source, &mut copy)?;
    Ok(copy)
}
