//! Reads from the headers of a request which compression its client uses and accepts. Pure.

use hyper::HeaderMap;
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use mosec_types::ErrorCode;

/// A compression format that HTTP calls "content coding".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContentCoding {
    Gzip,
    Zstd,
    /// Only for gRPC. As in MOSEC, the headers of HTTP cannot select it.
    Deflate,
}

impl ContentCoding {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
            Self::Deflate => "deflate",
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

#[cfg(test)]
mod tests {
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
}
