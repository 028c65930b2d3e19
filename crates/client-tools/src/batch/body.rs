//! The body of a request, whose files stay on disk until they are sent.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _};

use bytes::Bytes;
use mosec_tls::http::Chunks;
use serde::{Deserialize, Serialize};

const CHUNK_BYTES: usize = 256 << 10;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Piece {
    Text(String),
    /// Serde rejects a `PathBuf` that is not Unicode.
    File {
        path: OsString,
        bytes: u64,
    },
}

/// The request that creates a job. If it is repeated, it returns the same job.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Submission {
    pub(super) key: String,
    pub(super) mime: String,
    pub(super) body: Vec<Piece>,
}

/// Returns the content and its length.
pub(super) fn open(body: Vec<Piece>) -> io::Result<(Chunks, u64)> {
    let (mut all, mut length) = (Vec::<Chunks>::new(), 0);
    for piece in body {
        match piece {
            Piece::Text(text) => {
                length += text.len() as u64;
                all.push(Box::new(std::iter::once(Ok(Bytes::from(text)))));
            }
            Piece::File { path, bytes } => {
                length += bytes;
                let mut file = File::open(path)?;
                all.push(Box::new((0..bytes).step_by(CHUNK_BYTES).map(move |start| {
                    let mut chunk = vec![0; CHUNK_BYTES.min((bytes - start) as usize)];
                    file.read_exact(&mut chunk).map(|()| Bytes::from(chunk))
                })));
            }
        }
    }
    Ok((Box::new(all.into_iter().flatten()), length))
}
