//! Decompresses request bodies and compresses responses, with gzip or zstd.

mod coding;

use std::io::{self, BufRead, Read};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use hyper::HeaderMap;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, VARY};
use mosec_types::ErrorCode;
use tokio::sync::Semaphore;

pub(crate) use self::coding::ContentCoding;
use super::response::HttpResponse;
use crate::limits::body_memory::{BodyMemory, MemoryPermit};

/// Minimum size of responses that are compressed. Compression makes shorter ones longer.
const MIN_RESPONSE_BYTES: usize = 32;

/// Maximum size of a response that is compressed in its async task. This takes about 0.3 ms. Larger ones
/// would delay other tasks.
const MAX_INLINE_RESPONSE_BYTES: usize = 8 * 1024;
/// Maximum compressed and decompressed size of a request body that is decompressed in its async task. Both
/// are limited, because 1 KiB of gzip can contain 1 MiB, and 1 KiB of zstd 32 MiB.
const MAX_INLINE_COMPRESSED_BYTES: usize = 1024;
const MAX_INLINE_DECOMPRESSED_BYTES: usize = 32 * 1024;
/// Size of the first step when a request body is decompressed on another thread. Its final size is not known yet.
const FIRST_STEP_BYTES: usize = 256 * 1024;

/// Maximum window of zstd: 8 MiB, the limit of RFC 9659 for HTTP. The library's default allows 128 MiB for each request.
const ZSTD_WINDOW_LOG: u32 = 23;

/// Compresses and decompresses bodies. Large bodies use other threads, at most one for each core.
pub(crate) struct Compressor {
    free_threads: Arc<Semaphore>,
}

impl Compressor {
    pub(crate) fn new() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            free_threads: Arc::new(Semaphore::new(cores)),
        }
    }

    /// Decompresses a request body. Returns an error if the result is larger than `max_bytes`.
    ///
    /// Works in steps, and increases `permit` before each step.
    pub(crate) async fn decompress_request(
        &self,
        coding: ContentCoding,
        body: Bytes,
        max_bytes: usize,
        memory: &BodyMemory,
        permit: &mut MemoryPermit,
    ) -> Result<Bytes, ErrorCode> {
        let compressed_bytes = body.len();
        if compressed_bytes <= MAX_INLINE_COMPRESSED_BYTES {
            memory
                .grow(permit, compressed_bytes + MAX_INLINE_DECOMPRESSED_BYTES)
                .await?;
            let mut decompression = Decompression::new(coding, body.clone().reader(), max_bytes)?;
            if decompression.continue_to(MAX_INLINE_DECOMPRESSED_BYTES)? {
                return Ok(decompression.finish(permit));
            }
            // The body is larger, so another thread decompresses it from the start. The first decoder is dropped,
            // because it would use memory while the request waits for the thread.
        }
        let thread_permit = self.free_threads.clone().acquire_owned().await;
        let mut thread_permit = thread_permit.map_err(|_| ErrorCode::Internal)?;
        let mut decompression = Decompression::new(coding, body.reader(), max_bytes)?;
        loop {
            let target = decompression.next_target();
            memory
                .grow(permit, compressed_bytes.saturating_add(target))
                .await?;
            // If the client disconnects, this future is dropped, but the thread finishes its step. So the
            // step owns the permits meanwhile.
            let mut memory_permit = std::mem::take(permit);
            let step = move || {
                let is_complete = decompression.continue_to(target);
                (is_complete, decompression, thread_permit, memory_permit)
            };
            let is_complete;
            (is_complete, decompression, thread_permit, memory_permit) = mosec_tasks::spawn_blocking(step)
                .await
                .map_err(|_| ErrorCode::Internal)?;
            *permit = memory_permit;
            if is_complete? {
                return Ok(decompression.finish(permit));
            }
        }
    }

    /// Compresses a response with `accepted`, the coding that its client prefers. Returns streams, short
    /// responses and compressed content such as images unchanged.
    pub(crate) async fn compress_response(
        &self,
        mut response: HttpResponse,
        accepted: Option<ContentCoding>,
    ) -> HttpResponse {
        let Some(body) = response.body().full_bytes().cloned() else {
            return response;
        };
        if body.len() < MIN_RESPONSE_BYTES || !is_compressible(response.headers()) {
            return response;
        }
        // Caches must know that the response depends on this request header.
        response
            .headers_mut()
            .append(VARY, HeaderValue::from_static("accept-encoding"));
        let Some(coding) = accepted else {
            return response;
        };
        match self.compress_body(coding, body).await {
            Ok(compressed) => {
                *response.body_mut() = Bytes::from(compressed).into();
                let name = HeaderValue::from_static(coding.name());
                response.headers_mut().insert(CONTENT_ENCODING, name);
            }
            Err(error) => tracing::warn!(%error, "cannot compress a response; sending it uncompressed"),
        }
        response
    }

    /// Compresses `body`, on another thread if it is large.
    async fn compress_body(&self, coding: ContentCoding, body: Bytes) -> anyhow::Result<Vec<u8>> {
        if body.len() <= MAX_INLINE_RESPONSE_BYTES {
            return Ok(compress(coding, &body)?);
        }
        let thread_permit = self.free_threads.clone().acquire_owned().await?;
        let task = move || {
            let result = compress(coding, &body);
            drop(thread_permit);
            result
        };
        Ok(mosec_tasks::spawn_blocking(task).await??)
    }
}

/// Returns whether compression makes the content smaller. Most image formats are compressed already.
fn is_compressible(headers: &HeaderMap) -> bool {
    let mime = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let mime = mime.unwrap_or("").to_ascii_lowercase();
    // A range refers to the bytes of the uncompressed body.
    let is_final =
        headers.contains_key(CONTENT_ENCODING) || headers.contains_key(hyper::header::CONTENT_RANGE);
    !is_final && (!mime.starts_with("image/") || mime.starts_with("image/svg"))
}

/// A body that is decompressed in steps.
struct Decompression<'a> {
    source: Box<dyn Read + Send + 'a>,
    decompressed: Vec<u8>,
    max_bytes: usize,
}

impl<'a> Decompression<'a> {
    fn new(
        coding: ContentCoding,
        body: impl BufRead + Send + 'a,
        max_bytes: usize,
    ) -> Result<Self, ErrorCode> {
        let source: Box<dyn Read + Send + 'a> = match coding {
            ContentCoding::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(body)),
            ContentCoding::Deflate => Box::new(flate2::bufread::ZlibDecoder::new(body)),
            ContentCoding::Zstd => Box::new(zstd_decoder(body).map_err(|_| ErrorCode::Internal)?),
        };
        Ok(Self {
            source,
            decompressed: Vec::new(),
            max_bytes,
        })
    }

    /// Returns the total number of bytes that the next step should reach. The largest value is `max_bytes`
    /// and one more byte, because this byte shows that the body is too large.
    fn next_target(&self) -> usize {
        let doubled = self.decompressed.len().saturating_mul(2).max(FIRST_STEP_BYTES);
        doubled.min(self.max_bytes.saturating_add(1))
    }

    /// Continues until there are `target` bytes in total. Returns whether the body is complete.
    fn continue_to(&mut self, target: usize) -> Result<bool, ErrorCode> {
        let target = target.min(self.max_bytes.saturating_add(1));
        let missing = target.saturating_sub(self.decompressed.len());
        self.decompressed.reserve_exact(missing);
        let read = (&mut self.source)
            .take(missing as u64)
            .read_to_end(&mut self.decompressed)
            .map_err(|_| ErrorCode::BodyUnreadable)?;
        if self.decompressed.len() > self.max_bytes {
            return Err(ErrorCode::BodyTooLarge);
        }
        Ok(read < missing)
    }

    /// Returns the body, and releases the memory that it does not need.
    fn finish(mut self, permit: &mut MemoryPermit) -> Bytes {
        self.decompressed.shrink_to_fit();
        permit.shrink(self.decompressed.len());
        self.decompressed.into()
    }
}

fn zstd_decoder<'a, R: BufRead>(body: R) -> io::Result<zstd::stream::read::Decoder<'a, R>> {
    let mut decoder = zstd::stream::read::Decoder::with_buffer(body)?;
    decoder.window_log_max(ZSTD_WINDOW_LOG)?;
    Ok(decoder)
}

/// Decompresses data of the gateway itself, which does not count as body memory.
pub(crate) fn decompress(coding: ContentCoding, data: &[u8], max_bytes: usize) -> Result<Bytes, ErrorCode> {
    let mut decompression = Decompression::new(coding, data, max_bytes)?;
    while !decompression.continue_to(decompression.next_target())? {}
    Ok(decompression.finish(&mut MemoryPermit::default()))
}

fn compress(coding: ContentCoding, data: &[u8]) -> io::Result<Vec<u8>> {
    match coding {
        ContentCoding::Gzip => {
            let mut compressed = Vec::new();
            flate2::bufread::GzEncoder::new(data, flate2::Compression::default())
                .read_to_end(&mut compressed)?;
            Ok(compressed)
        }
        ContentCoding::Deflate => Err(io::ErrorKind::Unsupported.into()),
        ContentCoding::Zstd => zstd::stream::encode_all(data, zstd::DEFAULT_COMPRESSION_LEVEL),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn zstd_windows_above_the_limit_are_rejected() {
        let body = vec![b'x'; 1 << 20];
        for (log, is_accepted) in [(23, true), (24, false)] {
            let mut encoder = zstd::stream::write::Encoder::new(Vec::new(), 3).unwrap();
            encoder.window_log(log).unwrap();
            std::io::Write::write_all(&mut encoder, &body).unwrap();
            let compressed = encoder.finish().unwrap();
            let result = decompress(ContentCoding::Zstd, &compressed, 1 << 20);
            assert_eq!(result.is_ok(), is_accepted, "{log}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bodies_are_only_decompressed_if_there_is_enough_memory() {
        // The small body is decompressed in the async task, the large one on another thread.
        for size in [10, 1 << 20] {
            for coding in [ContentCoding::Gzip, ContentCoding::Zstd] {
                let body = Bytes::from(compress(coding, &vec![b'x'; size]).unwrap());
                let memory = BodyMemory::new(4 << 20, std::time::Duration::from_secs(1));
                let (compressor, mut permit) = (Compressor::new(), MemoryPermit::default());
                let decompressed = compressor
                    .decompress_request(coding, body.clone(), size, &memory, &mut permit)
                    .await;
                assert_eq!(decompressed.unwrap().len(), size);
                assert_eq!(memory.used_bytes(), size.next_multiple_of(1024));
                drop(permit);
                // Other bodies leave no memory for the small body, and memory for one half of the large one.
                let (mut others, mut permit) = (MemoryPermit::default(), MemoryPermit::default());
                let free = if size == 10 { 0 } else { size / 2 };
                memory.grow(&mut others, (4 << 20) - free).await.unwrap();
                let result = compressor
                    .decompress_request(coding, body, size, &memory, &mut permit)
                    .await;
                assert_eq!(result, Err(ErrorCode::BodyMemory), "{size} {coding:?}");
            }
        }
    }

    #[test]
    fn a_step_does_not_allocate_more_than_its_target() {
        for coding in [ContentCoding::Gzip, ContentCoding::Zstd] {
            let compressed = compress(coding, &vec![b'x'; 4 << 20]).unwrap();
            let mut decompression = Decompression::new(coding, &compressed[..], usize::MAX).unwrap();
            for target in [MAX_INLINE_DECOMPRESSED_BYTES, FIRST_STEP_BYTES, 1 << 20] {
                assert!(!decompression.continue_to(target).unwrap());
                assert_eq!(
                    (
                        decompression.decompressed.len(),
                        decompression.decompressed.capacity()
                    ),
                    (target, target)
                );
            }
        }
    }

    fn coding() -> impl Strategy<Value = ContentCoding> {
        prop_oneof![Just(ContentCoding::Gzip), Just(ContentCoding::Zstd)]
    }

    proptest! {
        #[test]
        fn compressed_bodies_are_restored_up_to_the_limit(
            coding in coding(), runs in proptest::collection::vec((any::<u8>(), 0usize..300), 0..20),
        ) {
            let body: Vec<u8> = runs.iter().flat_map(|&(byte, length)| vec![byte; length]).collect();
            let compressed = compress(coding, &body).unwrap();
            prop_assert_eq!(decompress(coding, &compressed, body.len()).unwrap(), &body);
            if let Some(limit) = body.len().checked_sub(1) {
                prop_assert_eq!(decompress(coding, &compressed, limit), Err(ErrorCode::BodyTooLarge));
            }
            // Two compressed bodies in a row are decompressed as one.
            let twice = [compressed.clone(), compressed.clone()].concat();
            prop_assert_eq!(decompress(coding, &twice, body.len() * 2).unwrap(), [body.clone(), body].concat());
            // A truncated body is an error. It is neither accepted in part nor does it cause a panic.
            let truncated = &compressed[..compressed.len() - 1];
            prop_assert_eq!(decompress(coding, truncated, usize::MAX), Err(ErrorCode::BodyUnreadable));
        }

        #[test]
        fn random_bytes_do_not_panic(coding in coding(), bytes in proptest::collection::vec(any::<u8>(), 1..200)) {
            // The result does not matter, because random bytes can be valid by chance.
            let _ = decompress(coding, &bytes, 1000);
        }
    }
}
