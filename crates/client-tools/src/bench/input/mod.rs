//! Turns flags like those of curl into requests.

mod form;
mod samples;

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::http::uri::PathAndQuery;
use hyper::{HeaderMap, Method, Request, Uri};
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::http::{HttpArgs, parse_url};
use mosec_tls::http::Client;

pub(super) use self::samples::Sample;
use self::samples::Samples;

#[derive(Debug, clap::Args)]
pub struct RequestArgs {
    /// URL of a route, such as `http://127.0.0.1:8000/inference`.
    url: String,
    /// Body of a sample request, or @FILE, @DIRECTORY or @- for standard input. Each file, and each line of JSON lines,
    /// is a sample. Repeat the flag for more samples.
    #[arg(
        short,
        long,
        visible_alias = "json",
        value_name = "BODY",
        allow_negative_numbers = true
    )]
    data: Vec<String>,
    /// Like --data, but files are sent unchanged, even if they contain JSON lines.
    #[arg(long, value_name = "BODY")]
    data_binary: Vec<String>,
    /// Like --data, but @ has no special meaning.
    #[arg(long, value_name = "BODY")]
    data_raw: Vec<String>,
    /// Field of a form: NAME=TEXT, NAME=@FILE for an upload, or NAME=@DIRECTORY for one sample with each file.
    #[arg(short = 'F', long, value_name = "FIELD", conflicts_with_all = ["data", "data_binary", "data_raw"])]
    form: Vec<String>,
    /// Like --form, but the value is always text.
    #[arg(long, value_name = "FIELD", conflicts_with_all = ["data", "data_binary", "data_raw"])]
    form_string: Vec<String>,
    /// HTTP method. The default is POST with samples, and GET without.
    #[arg(short = 'X', long, value_name = "METHOD", value_parser = |text: &str| text.to_uppercase().parse::<Method>())]
    request: Option<Method>,
    #[command(flatten)]
    http: HttpArgs,
    /// Has no effect. Commands of curl for streams have it.
    #[arg(short = 'N', hide = true)]
    _no_buffer: bool,
}

/// The service under test, and the requests for it.
pub struct Target {
    pub(super) client: Client,
    pub(super) url: Uri,
    pub(super) method: Method,
    headers: HeaderMap,
    /// Never empty.
    pub(super) samples: Vec<Sample>,
    /// Continues from level to level, so that a sample returns to the caches of the service as late as possible.
    sent: AtomicUsize,
}

impl Target {
    pub fn new(args: RequestArgs) -> Result<Self> {
        let url = parse_url(&args.url).map_err(Failure::usage)?;
        let headers = args.http.headers("mosectl-bench")?;
        let mut samples = read_samples(&args)?;
        let default_method = if samples.is_empty() {
            Method::GET
        } else {
            Method::POST
        };
        if samples.is_empty() {
            samples.push(Sample::without_body());
        }
        let client = args.http.client()?;
        let method = args.request.unwrap_or(default_method);
        Ok(Self {
            client,
            url,
            method,
            headers,
            samples,
            sent: AtomicUsize::new(0),
        })
    }

    pub(super) fn next_sample(&self) -> &Sample {
        &self.samples[self.sent.fetch_add(1, Ordering::Relaxed) % self.samples.len()]
    }

    pub(super) fn request(&self, sample: &Sample) -> Request<Bytes> {
        let mut request = Request::new(sample.body.clone());
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.url.clone();
        *request.headers_mut() = self.headers.clone();
        // The type of a form has its boundary, which `-H "Content-Type: multipart/form-data"` would remove.
        if let Some(mime) = &sample.mime
            && (!self.headers.contains_key(CONTENT_TYPE) || mime.as_bytes().starts_with(b"multipart/"))
        {
            request.headers_mut().insert(CONTENT_TYPE, mime.clone());
        }
        request
    }

    pub(super) fn metrics_request(&self) -> Option<Request<Bytes>> {
        let mut url = self.url.clone().into_parts();
        url.path_and_query = Some(PathAndQuery::from_static("/metrics"));
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = Uri::from_parts(url).ok()?;
        *request.headers_mut() = self.headers.clone();
        Some(request)
    }

    pub(super) fn is_on_this_host(&self) -> bool {
        let host = self.url.host().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost"
            || host
                .parse()
                .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback() || ip.is_unspecified())
    }
}

fn read_samples(args: &RequestArgs) -> anyhow::Result<Vec<Sample>> {
    let mut samples = Samples::default();
    for (values, splits_json) in [(&args.data, true), (&args.data_binary, false)] {
        for value in values {
            match value.strip_prefix('@') {
                Some(path) => samples.add_files(path, splits_json)?,
                None => samples.add_text(value)?,
            }
        }
    }
    for text in &args.data_raw {
        samples.add_text(text)?;
    }
    form::add_forms(&mut samples, &args.form, &args.form_string)?;
    Ok(samples.into_list())
}
