//! Decompresses request bodies and compresses responses, with gzip or zstd.

use std::io::{self, BufRead, Read};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use hyper::HeaderMap;
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, VARY};
use mosec_types::ErrorCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::http::request_body::{BodyMemory, MemoryPermit};
use crate::http::response::HttpResponse;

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

/// A compression format that HTTP calls "content coding".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContentCoding {
    Gzip,
    Zstd,
}

/// Compresses and decompresses bodies. Large bodies use other threads, at most one for each core.
#[derive(Clone)]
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
        let decompressed = self
            .decompress_in_steps(coding, body, max_bytes, memory, permit)
            .await?;
        permit.shrink(decompressed.len());
        Ok(decompressed)
    }

    async fn decompress_in_steps(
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
                return Ok(decompression.into_bytes());
            }
            // The body is larger, so another thread decompresses it from the start. The first decoder is dropped,
            // because it would use memory while the request waits for the thread.
        }
        let mut thread_permit = self.wait_for_thread().await?;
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
            (is_complete, decompression, thread_permit, memory_permit) =
                tokio::task::spawn_blocking(step).await.map_err(|_| TaskFailed)?;
            *permit = memory_permit;
            if is_complete? {
                return Ok(decompression.into_bytes());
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
    async fn compress_body(&self, coding: ContentCoding, body: Bytes) -> io::Result<Vec<u8>> {
        if body.len() <= MAX_INLINE_RESPONSE_BYTES {
            return compress(coding, &body);
        }
        let thread_permit = self.wait_for_thread().await?;
        let task = move || {
            let result = compress(coding, &body);
            drop(thread_permit);
            result
        };
        tokio::task::spawn_blocking(task).await.map_err(|_| TaskFailed)?
    }

    async fn wait_for_thread(&self) -> Result<OwnedSemaphorePermit, TaskFailed> {
        self.free_threads
            .clone()
            .acquire_owned()
            .await
            .map_err(|_| TaskFailed)
    }
}

/// A task on another thread panicked, or the runtime is shutting down.
struct TaskFailed;

impl From<TaskFailed> for ErrorCode {
    fn from(_: TaskFailed) -> Self {
        Self::Internal
    }
}

impl From<TaskFailed> for io::Error {
    fn from(_: TaskFailed) -> Self {
        Self::other("the compression task failed")
    }
}

impl ContentCoding {
    fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        match name.to_ascii_lowercase().as_str() {
            "gzip" | "x-gzip" => Some(Self::Gzip),
            "zstd" => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Returns the coding of a request's body, or `None` if it is not compressed.
    ///
    /// # Errors
    ///
    /// Returns an error if the coding is not supported, or if there are several.
    pub(crate) fn of_request(headers: &HeaderMap) -> Result<Option<Self>, ErrorCode> {
        let mut values = headers.get_all(CONTENT_ENCODING).into_iter();
        let Some(value) = values.next() else {
            return Ok(None);
        };
        let name = value.to_str().unwrap_or("").trim();
        if values.next().is_some() {
            return Err(ErrorCode::UnsupportedCoding);
        }
        if name.eq_ignore_ascii_case("identity") {
            return Ok(None);
        }
        Self::from_name(name)
            .map(Some)
            .ok_or(ErrorCode::UnsupportedCoding)
    }

    /// Returns whether the client accepts this coding, even if it prefers another one.
    pub(crate) fn is_accepted(self, headers: &HeaderMap) -> bool {
        quality(headers, Some(self)) > 0
    }

    /// Returns the coding that the client prefers, or `None` if it prefers uncompressed responses.
    ///
    /// If the client has no preference, zstd comes before gzip, and gzip before no compression.
    pub(crate) fn preferred(headers: &HeaderMap) -> Option<Self> {
        let options = [Some(Self::Zstd), Some(Self::Gzip), None];
        let qualities = options.map(|option| quality(headers, option));
        let best = qualities.into_iter().max().filter(|&best| best > 0)?;
        let index = qualities.iter().position(|&quality| quality == best)?;
        options[index]
    }
}

/// Returns the `q` value of a coding in the `accept-encoding` header, in thousandths. `None` stands for `identity`,
/// which means no compression.
///
/// If the header does not name the coding, the value of `*` applies, except to `identity`.
fn quality(headers: &HeaderMap, coding: Option<ContentCoding>) -> u16 {
    let mut default = 0;
    for (name, quality) in accepted_codings(headers) {
        let is_named = match coding {
            Some(coding) => ContentCoding::from_name(name) == Some(coding),
            None => name.eq_ignore_ascii_case("identity"),
        };
        if is_named {
            return quality;
        }
        if name == "*" && coding.is_some() {
            default = quality;
        }
    }
    default
}

/// Returns the names in the `accept-encoding` header with their `q` values, in thousandths.
fn accepted_codings(headers: &HeaderMap) -> impl Iterator<Item = (&str, u16)> {
    let values = headers.get_all(ACCEPT_ENCODING).into_iter();
    let entries = values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    entries.map(|entry| {
        let (name, parameters) = entry.split_once(';').unwrap_or((entry, ""));
        (name.trim(), parse_quality(parameters))
    })
}

/// Parses `q=0.5` and returns it in thousandths. Returns 1000 if there is no `q`, and 0 if it is not a number.
fn parse_quality(parameters: &str) -> u16 {
    let Some(value) = parameters
        .trim()
        .strip_prefix("q=")
        .or(parameters.trim().strip_prefix("Q="))
    else {
        return 1000;
    };
    let value: f32 = value.trim().parse().unwrap_or(0.0);
    // The conversion of NaN returns 0.
    (value.clamp(0.0, 1.0) * 1000.0) as u16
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

    fn into_bytes(mut self) -> Bytes {
        self.decompressed.shrink_to_fit();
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
    Ok(decompression.into_bytes())
}

fn compress(coding: ContentCoding, data: &[u8]) -> io::Result<Vec<u8>> {
    match coding {
        ContentCoding::Gzip => {
            let mut compressed = Vec::new();
            flate2::bufread::GzEncoder::new(data, flate2::Compression::default())
                .read_to_end(&mut compressed)?;
            Ok(compressed)
        }
        ContentCoding::Zstd => zstd::stream::encode_all(data, zstd::DEFAULT_COMPRESSION_LEVEL),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn headers(name: hyper::header::HeaderName, values: &[&str]) -> HeaderMap {
        let pairs = values.iter().map(|value| (name.clone(), value.parse().unwrap()));
        pairs.collect()
    }

    #[test]
    fn the_preferred_coding_of_a_client_is_selected() {
        for (values, expected) in [
            (&[][..], None),
            (&[""], None),
            (&["gzip"], Some(ContentCoding::Gzip)),
            (&["GZIP"], Some(ContentCoding::Gzip)),
            (&["gzip, zstd"], Some(ContentCoding::Zstd)),
            (&["gzip", "zstd"], Some(ContentCoding::Zstd)),
            (&["gzip, zstd;q=0"], Some(ContentCoding::Gzip)),
            (&["gzip;q=0.9,zstd; q=0.5"], Some(ContentCoding::Gzip)),
            (&["*"], Some(ContentCoding::Zstd)),
            (&["*, zstd;q=0"], Some(ContentCoding::Gzip)),
            (&["*;q=0"], None),
            (&["gzip;q=0"], None),
            (&["br, deflate"], None),
            (&["identity, gzip;q=0.5"], None),
            (&["identity;q=0.5, gzip;q=0.5"], Some(ContentCoding::Gzip)),
            (&["gzip;q=x"], None),
            (&["gzip;q=nan"], None),
        ] {
            let headers = headers(ACCEPT_ENCODING, values);
            assert_eq!(ContentCoding::preferred(&headers), expected, "{values:?}");
        }
    }

    #[test]
    fn the_coding_of_a_request_is_read_from_its_headers() {
        let unsupported = Err(ErrorCode::UnsupportedCoding);
        for (values, expected) in [
            (&[][..], Ok(None)),
            (&["identity"], Ok(None)),
            (&["gzip"], Ok(Some(ContentCoding::Gzip))),
            (&["Zstd"], Ok(Some(ContentCoding::Zstd))),
            (&["br"], unsupported),
            (&[""], unsupported),
            (&["gzip, gzip"], unsupported),
            (&["gzip", "gzip"], unsupported),
        ] {
            let headers = headers(CONTENT_ENCODING, values);
            assert_eq!(ContentCoding::of_request(&headers), expected, "{values:?}");
        }
    }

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

    fn body_memory(bytes: u64) -> BodyMemory {
        BodyMemory::new(&crate::config::Config {
            max_body_bytes: bytes,
            ..Default::default()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn bodies_are_only_decompressed_if_there_is_enough_memory() {
        // The small body is decompressed in the async task, the large one on another thread.
        for size in [10, 1 << 20] {
            for coding in [ContentCoding::Gzip, ContentCoding::Zstd] {
                let body = Bytes::from(compress(coding, &vec![b'x'; size]).unwrap());
                let memory = body_memory(4 << 20);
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
