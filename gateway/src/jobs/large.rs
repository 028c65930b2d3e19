//! Moves large requests and results of jobs to and from files of the store (ADR 87).

use std::io;

use bytes::Bytes;
use mosec_dispatch::Payload;
use mosec_dispatch::large::Pieces;
use mosec_jobs::bulk::Upload;
use mosec_jobs::{Error, Message};
use ring::digest::{Context, Digest, SHA256};

/// The limit for a body without a file. If a smaller one is in memory, it gets a row, which gateways of 0.3.0 can read.
pub(super) const MAX_ROW_BYTES: usize = 64 << 20;

pub(super) fn needs_file(body: &Payload) -> bool {
    matches!(body, Payload::File(_)) || body.len() > MAX_ROW_BYTES
}

/// Copies a body to the store, and returns the message that refers to it.
pub(super) async fn save(mut upload: Upload, head: &Bytes, body: &Payload) -> Result<Message, Error> {
    let mut pieces = Pieces::new(body.clone());
    while let Some(piece) = pieces.next().await.map_err(Error::query)? {
        upload.write(&piece).await?;
    }
    upload.into_message(head, body.len()).await
}

/// Hashes a body without the delimiters of its form.
pub(super) async fn hash(body: Payload, delimiter: Option<&str>) -> io::Result<Digest> {
    let mut pieces = Pieces::new(body);
    let mut context = Context::new(&SHA256);
    let mut rest = Vec::new();
    let length = delimiter.map_or(0, str::len);
    while let Some(piece) = pieces.next().await? {
        rest.extend_from_slice(&piece);
        let mut start = 0;
        while let Some(found) = delimiter.and_then(|it| memchr::memmem::find(&rest[start..], it.as_bytes())) {
            context.update(&rest[start..start + found]);
            context.update(b"--");
            start += found + length;
        }
        // The last bytes may begin a delimiter.
        let end = rest.len().saturating_sub(length).max(start);
        context.update(&rest[start..end]);
        rest.drain(..end);
    }
    context.update(&rest);
    Ok(context.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_hash_of_a_form_ignores_its_delimiter_wherever_a_piece_ends() {
        for size in (64 << 10) - 24..64 << 10 {
            let of = async |delimiter: &str, last: &str| {
                let form = ["", &"x".repeat(size), last].join(delimiter);
                hex::encode(hash(Payload::Bytes(form.into()), Some(delimiter)).await.unwrap())
            };
            assert_eq!(of("--one", "a").await, of("--another", "a").await);
            assert_ne!(of("--one", "a").await, of("--one", "b").await);
        }
    }
}
