//! Writes and reads the files with the large requests and results of jobs (ADR 87).

use std::{fmt, io};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::upload::{Content, Upload};
use crate::job::FILE_MARK;
use crate::sql::params;
use crate::tables::submit::Submission;
use crate::{Message, NewJob, Result, Store};

/// The body in the row, which gateways of 0.3.0 serve instead of the file.
const SUBSTITUTE: &str = "the body is a large file: get it from a gateway of 0.4 or later";

impl Store {
    /// Starts the upload of a request, if the quota has room for it. A job whose idempotency key is known needs none.
    pub async fn upload_request(&self, job: &NewJob, bytes: u64) -> Result<Option<Upload>> {
        let sql = "SELECT seq FROM mosec_jobs WHERE idempotency_key IS NOT NULL AND idempotency_key = $1";
        let key = Submission::new(job.clone()).key;
        if !self.db().read(sql, params![key]).await?.is_empty() {
            return Ok(None);
        }
        self.begin_upload(&job.owner, bytes, Content::Request)
            .await
            .map(Some)
    }

    pub async fn upload_result(&self, owner: &str, bytes: u64) -> Result<Upload> {
        self.begin_upload(owner, bytes, Content::Result).await
    }

    /// Returns the head and the body of a message, if its body is a file.
    pub fn open_body<'a>(&self, message: &'a Message) -> Option<(&'a [u8], StoredBody)> {
        let (id, size, head) = message.file()?;
        let body = StoredBody {
            store: self.clone(),
            id: id.to_owned(),
            size,
        };
        Some((head, body))
    }
}

impl Upload {
    /// Returns a message whose body is this file of `size` bytes. Its last clone deletes the file, unless a job has got it.
    pub async fn into_message(mut self, head: &[u8], size: usize) -> Result<Message> {
        self.append().await?.commit().await?;
        let head = [format!("{FILE_MARK}{} {size} ", self.id).as_bytes(), head].concat();
        Ok(Message {
            head: Bytes::from_owner(OwningHead { head, _upload: self }),
            body: SUBSTITUTE.into(),
        })
    }
}

struct OwningHead {
    head: Vec<u8>,
    _upload: Upload,
}

impl AsRef<[u8]> for OwningHead {
    fn as_ref(&self) -> &[u8] {
        &self.head
    }
}

/// The body of a message that is too large for its row.
pub struct StoredBody {
    store: Store,
    id: String,
    size: usize,
}

impl fmt::Debug for StoredBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id)
    }
}

impl StoredBody {
    pub fn size(&self) -> usize {
        self.size
    }

    /// Returns at least one byte. `offset` is 0 or the end of an earlier piece, and less than the size.
    pub fn read(&self, offset: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async move {
            match self.store.read_file(&self.id, offset as u64).await {
                Ok(data) if data.is_empty() => Err(io::Error::other("its job was deleted")),
                read => read.map_err(io::Error::other),
            }
        })
    }
}
