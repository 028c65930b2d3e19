//! Reads the names, parameters and bodies of requests.

use std::fmt::Display;
use std::str::FromStr;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use mosec_cli::failure::{Failure, Result};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;

/// The largest body has a number for each stage.
const MAX_BODY_BYTES: usize = 64 << 10;

/// The part of a URL after `?`.
#[derive(Clone, Copy)]
pub(super) struct Query<'a>(pub(super) &'a str);

impl Query<'_> {
    /// Returns `None` if the parameter is missing or empty.
    pub(super) fn get<T, E: Display>(self, name: &str, parse: fn(&str) -> Result<T, E>) -> Result<Option<T>> {
        let mut pairs = self.0.split('&').filter_map(|pair| pair.split_once('='));
        let found = pairs.find(|(key, value)| *key == name && !value.is_empty());
        let parsed =
            found.map(|(_, value)| parse(&percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy()));
        parsed
            .transpose()
            .map_err(|error| Failure::usage(format!("invalid {name}: {error}")))
    }
}

/// Parses a segment of a path.
pub(super) fn parse_name<T: FromStr<Err: Display>>(segment: &str) -> Result<T> {
    percent_decode_str(segment)
        .decode_utf8_lossy()
        .parse()
        .map_err(Failure::usage)
}

pub(super) async fn read_body(body: Incoming) -> Result<Bytes> {
    match Limited::new(body, MAX_BODY_BYTES).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) => Err(Failure::usage(format!("cannot read the body: {error}"))),
    }
}

pub(super) fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(|error| Failure::usage(format!("invalid body: {error}")))
}
