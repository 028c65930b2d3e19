//! Hot path. Reads and writes the fields and payloads of frames.

use bytes::Bytes;

use super::FrameError;

/// Reads numbers one after the other. Contains the bytes that have not been read yet.
pub(super) struct FieldReader<'a>(pub(super) &'a [u8]);

impl FieldReader<'_> {
    pub(super) fn take<const N: usize>(&mut self) -> Result<[u8; N], FrameError> {
        let (field, rest) = self.0.split_first_chunk().ok_or(FrameError::Truncated)?;
        self.0 = rest;
        Ok(*field)
    }

    pub(super) fn u8(&mut self) -> Result<u8, FrameError> {
        self.take::<1>().map(|[byte]| byte)
    }

    pub(super) fn u16(&mut self) -> Result<u16, FrameError> {
        self.take().map(u16::from_le_bytes)
    }

    pub(super) fn u32(&mut self) -> Result<u32, FrameError> {
        self.take().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64, FrameError> {
        self.take().map(u64::from_le_bytes)
    }

    /// Reads a byte that is 0 or 1.
    pub(super) fn flag(&mut self) -> Result<bool, FrameError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(FrameError::InvalidField),
        }
    }
}

/// Collects encoded frames.
#[derive(Debug)]
pub struct FrameBuffer {
    /// Larger payloads are not copied. Each of them is a chunk of its own.
    max_copied_bytes: usize,
    chunks: Vec<Bytes>,
    /// The bytes after the last chunk.
    pub(crate) tail: Vec<u8>,
}

impl FrameBuffer {
    /// Creates a buffer that copies all payloads, so that the frames are contiguous in memory.
    pub fn contiguous() -> Self {
        Self::new(usize::MAX)
    }

    /// Creates a buffer that copies only small payloads, for which a separate chunk would cost more than the copy.
    pub fn chunked() -> Self {
        Self::new(1024)
    }

    fn new(max_copied_bytes: usize) -> Self {
        Self {
            max_copied_bytes,
            chunks: Vec::new(),
            tail: Vec::new(),
        }
    }

    pub(super) fn put(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
    }

    pub(super) fn put_payload(&mut self, payload: &Bytes) {
        if payload.len() <= self.max_copied_bytes {
            return self.put(payload);
        }
        self.end_chunk();
        self.chunks.push(payload.clone());
    }

    /// Returns the chunks in order. Together, they contain the encoded frames.
    pub fn into_chunks(mut self) -> Vec<Bytes> {
        self.end_chunk();
        self.chunks
    }

    fn end_chunk(&mut self) {
        if !self.tail.is_empty() {
            self.chunks.push(std::mem::take(&mut self.tail).into());
        }
    }
}

/// Splits the last part of a body into headers and payloads.
pub(super) struct Payloads<'a> {
    body: &'a Bytes,
    position: usize,
}

impl<'a> Payloads<'a> {
    pub(super) fn new(body: &'a Bytes, position: usize) -> Self {
        Self { body, position }
    }

    pub(super) fn next(&mut self, bytes: u32) -> Result<Bytes, FrameError> {
        let end = self.position.checked_add(bytes as usize);
        let end = end
            .filter(|end| *end <= self.body.len())
            .ok_or(FrameError::Truncated)?;
        let payload = self.body.slice(self.position..end);
        self.position = end;
        Ok(payload)
    }

    /// Checks that no bytes are left.
    pub(super) fn finish(self) -> Result<(), FrameError> {
        match self.body.len() - self.position {
            0 => Ok(()),
            rest => Err(FrameError::Trailing(rest)),
        }
    }
}
