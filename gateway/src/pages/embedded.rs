//! Serves the HTML pages that are part of the program.

use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{CONTENT_ENCODING, HeaderValue, VARY};
use mosec_types::ErrorCode;
use tokio::sync::OnceCell;

use super::etag::with_etag;
use crate::http::compression::{self, ContentCoding};
use crate::http::errors;
use crate::http::response::{self, HttpResponse};

/// Maximum size of a decompressed page. The largest has about 1.9 MB.
const MAX_PAGE_BYTES: usize = 4 << 20;

pub(super) struct EmbeddedPage {
    gzip: &'static [u8],
    /// Created when a client that does not accept gzip first requests the page.
    plain: OnceCell<Bytes>,
}

impl EmbeddedPage {
    pub(super) const fn new(gzip: &'static [u8]) -> Self {
        let plain = OnceCell::const_new();
        Self { gzip, plain }
    }

    pub(super) async fn respond(&self, headers: &HeaderMap) -> HttpResponse {
        let mut response = if ContentCoding::Gzip.is_accepted(headers) {
            let mut response = response::document(self.gzip, "text/html");
            let coding = HeaderValue::from_static("gzip");
            response.headers_mut().insert(CONTENT_ENCODING, coding);
            response
        } else {
            match self.plain.get_or_try_init(|| decompress(self.gzip)).await {
                Ok(page) => response::document(page.clone(), "text/html"),
                Err(code) => return errors::text_response(code, None),
            }
        };
        let vary = HeaderValue::from_static("accept-encoding");
        response.headers_mut().insert(VARY, vary);
        with_etag(headers, response)
    }
}

/// Decompresses a page on another thread, because it takes some milliseconds.
async fn decompress(gzip: &'static [u8]) -> Result<Bytes, ErrorCode> {
    let work = move || compression::decompress(ContentCoding::Gzip, gzip, MAX_PAGE_BYTES);
    let result = mosec_tasks::spawn_blocking(work).await;
    result.map_err(|_| ErrorCode::Internal)?
}
