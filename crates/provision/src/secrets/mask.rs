//! Replaces secrets in texts and streams by `***`.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, ReadBuf};

use super::finder::Finder;
use super::forms::{MIN_BYTES, forms_of};

const REPLACEMENT: &[u8] = b"***";
/// Maximum size of one read from a stream.
const READ_BYTES: usize = 8 * 1024;

/// Replaces some values, their parts and their usual encodings. The default replaces nothing. Clones share the data.
#[derive(Clone, Default)]
pub struct Mask(Option<Arc<Forms>>);

struct Forms(Finder);

impl Mask {
    /// Takes time in proportion to the size of the values, so large ones need a thread that may block.
    pub(crate) fn new<'a>(values: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let finder = Finder::new(values.into_iter().flat_map(forms_of));
        Self(finder.map(Forms).map(Arc::new))
    }

    /// Returns a copy of complete data without secrets.
    pub fn bytes(&self, bytes: &[u8]) -> Vec<u8> {
        match &self.0 {
            Some(forms) => forms.replace(bytes, bytes.len(), &mut 0),
            None => bytes.to_vec(),
        }
    }

    /// Returns a complete text without secrets. Apply this before the text is cut.
    pub fn text(&self, text: String) -> String {
        match self.0 {
            Some(_) => String::from_utf8_lossy(&self.bytes(text.as_bytes())).into_owned(),
            None => text,
        }
    }

    /// Returns a reader for the content of `stream` without secrets. It delays only bytes that may begin one.
    pub fn reader<R>(&self, stream: R) -> MaskedReader<R> {
        MaskedReader {
            stream,
            mask: self.clone(),
            undecided: Vec::new(),
            replaced_bytes: 0,
            output: Bytes::new(),
            has_ended: false,
        }
    }
}

impl Forms {
    /// Returns `bytes[..end]` with one replacement for each group of overlapping forms that begins there.
    ///
    /// `replaced_bytes`: number of bytes at the start that the last replacement has covered. Afterwards, the same for
    /// `bytes[end..]`.
    fn replace(&self, bytes: &[u8], end: usize, replaced_bytes: &mut usize) -> Vec<u8> {
        let found = (0..end).filter_map(|start| Some((start, start + self.0.longest_at(&bytes[start..])?)));
        let (mut output, mut done) = (Vec::new(), *replaced_bytes);
        for (form_start, form_end) in found {
            if form_start >= done {
                output.extend_from_slice(&bytes[done..form_start]);
                output.extend_from_slice(REPLACEMENT);
            }
            done = done.max(form_end);
        }
        output.extend_from_slice(&bytes[done.min(end)..end]);
        *replaced_bytes = done.saturating_sub(end);
        output
    }
}

/// A stream without secrets.
pub struct MaskedReader<R> {
    stream: R,
    mask: Mask,
    /// The last bytes of the stream, which may begin a secret.
    undecided: Vec<u8>,
    /// Number of bytes at the start of `undecided` that the last replacement has covered.
    replaced_bytes: usize,
    output: Bytes,
    has_ended: bool,
}

impl<R: AsyncRead + Unpin> AsyncRead for MaskedReader<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(forms) = &this.mask.0 else {
            return Pin::new(&mut this.stream).poll_read(context, buffer);
        };
        while this.output.is_empty() && !this.has_ended {
            let mut space = [0; READ_BYTES];
            let mut read = ReadBuf::new(&mut space);
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut read))?;
            this.has_ended = read.filled().is_empty();
            let undecided = &mut this.undecided;
            undecided.extend_from_slice(read.filled());
            this.output = if !this.has_ended {
                let end = forms.0.start_of_incomplete(undecided);
                let output = forms.replace(undecided, end, &mut this.replaced_bytes);
                undecided.drain(..end);
                output.into()
            } else if undecided.len() < MIN_BYTES {
                undecided.split_off(this.replaced_bytes).into()
            } else if this.replaced_bytes == 0 {
                // The process may have been killed while it wrote a secret.
                REPLACEMENT.into()
            } else {
                Bytes::new()
            };
        }
        let length = this.output.len().min(buffer.remaining());
        buffer.put_slice(&this.output.split_to(length));
        Poll::Ready(Ok(()))
    }
}
