//! Client for `/v1/files`, `/v1/batches` and single jobs. Each call is one attempt, and may be repeated.

use std::fs::File;
use std::io::{self, Seek as _, Write};
use std::path::Path;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::response::Parts;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use mosec_tls::http::Client;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tempfile::SpooledTempFile;

use super::body::{self, Piece, Submission};

/// Maximum wait for a response, or for more of its body.
const TIMEOUT: Duration = Duration::from_secs(30);
/// An upload gets one more second for this many bytes.
const MIN_UPLOAD_RATE: u64 = 32 << 10;
/// Larger files and results are not held in memory.
const LARGE_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum ApiError {
    #[error("cannot reach the server at {address}: {cause}")]
    Connection { address: String, cause: String },
    #[error("cannot read the file: {0}")]
    Unreadable(io::Error),
    #[error("the server responded with {status}: {message}")]
    Rejected {
        status: u16,
        code: String,
        message: String,
    },
    #[error("the response is not one of the batch API: check the URL")]
    Response(#[from] serde_json::Error),
    #[error(
        "the route has run a request directly: give it `jobs=True` in its script, or `jobs: true` in its manifest"
    )]
    NoJobs,
    #[error("cannot store the results")]
    Disk(#[from] io::Error),
}

impl ApiError {
    pub(super) fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Connection { .. }
                | Self::Rejected {
                    status: 408 | 429 | 500 | 502..,
                    ..
                }
        )
    }

    pub(super) fn is_store_full(&self) -> bool {
        matches!(self, Self::Rejected { code, .. } if code == "job_store_full")
    }

    pub(super) fn is_busy(&self) -> bool {
        matches!(
            self,
            Self::Rejected {
                status: 429 | 503,
                ..
            }
        )
    }

    /// Returns whether the server has the API, but not the file or batch.
    pub(super) fn is_unknown_id(&self) -> bool {
        matches!(self, Self::Rejected { code, .. } if code == "file_not_found" || code == "batch_not_found")
    }
}

type Result<T = ()> = std::result::Result<T, ApiError>;

#[derive(Deserialize)]
struct Created {
    id: String,
}

#[derive(Deserialize)]
pub(super) struct Batch {
    pub(super) status: String,
    pub(super) request_counts: Counts,
    pub(super) output_file_id: Option<String>,
    pub(super) error_file_id: Option<String>,
    pub(super) errors: Value,
}

#[derive(Deserialize)]
pub(super) struct Counts {
    pub(super) total: u64,
    pub(super) completed: u64,
    pub(super) failed: u64,
}

impl Batch {
    pub(super) fn is_finished(&self) -> bool {
        matches!(&*self.status, "completed" | "failed" | "expired" | "cancelled")
    }

    pub(super) fn files(self) -> impl Iterator<Item = String> {
        self.output_file_id.into_iter().chain(self.error_file_id)
    }
}

pub struct Api {
    client: Client,
    /// The URL of the route.
    pub(super) url: Uri,
    headers: HeaderMap,
}

impl Api {
    pub fn new(client: Client, url: Uri, mut headers: HeaderMap) -> Self {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Self { client, url, headers }
    }

    pub(super) async fn upload(&self, lines: &str) -> Result<String> {
        // No line of JSON starts with two dashes, so any boundary is safe.
        const FIELD: &str = "--part\r\ncontent-disposition: form-data; name=";
        let form = format!(
            "{FIELD}\"purpose\"\r\n\r\nbatch\r\n{FIELD}\"file\"; filename=\"mosectl-batch.jsonl\"\r\n\r\n{lines}\r\n--part--\r\n"
        );
        let mut request = self.request(Method::POST, "/v1/files", form)?;
        request.headers_mut().insert(
            CONTENT_TYPE,
            HeaderValue::from_static("multipart/form-data; boundary=part"),
        );
        Ok(self.json::<Created>(request).await?.id)
    }

    /// Returns the ID of the batch for a file, which is the same in each call.
    pub(super) async fn create(&self, file: &str) -> Result<String> {
        let body = json!({"input_file_id": file, "endpoint": self.endpoint(), "completion_window": "168h"});
        let mut request = self.request(Method::POST, "/v1/batches", body.to_string())?;
        request
            .headers_mut()
            .insert("idempotency-key", file.parse().map_err(|it| self.broken(it))?);
        Ok(self.json::<Created>(request).await?.id)
    }

    pub(super) async fn batch(&self, id: &str) -> Result<Batch> {
        self.json(self.request(Method::GET, &format!("/v1/batches/{id}"), "")?)
            .await
    }

    pub(super) async fn cancel(&self, id: &str) -> Result<Batch> {
        self.json(self.request(Method::POST, &format!("/v1/batches/{id}/cancel"), "")?)
            .await
    }

    pub(super) async fn delete(&self, file: &str) -> Result {
        match self
            .send(
                self.request(Method::DELETE, &format!("/v1/files/{file}"), "")?,
                &mut io::sink(),
            )
            .await
        {
            Err(error) if error.is_unknown_id() => Ok(()),
            result => result.map(drop),
        }
    }

    /// Returns a temporary file in `dir`, which is empty without an ID.
    pub(super) async fn download(&self, id: Option<&str>, dir: &Path) -> Result<File> {
        let mut file = tempfile::tempfile_in(dir)?;
        if let Some(id) = id {
            self.send(
                self.request(Method::GET, &format!("/v1/files/{id}/content"), "")?,
                &mut file,
            )
            .await?;
            file.rewind()?;
        }
        Ok(file)
    }

    /// Checks that the server has the API, and accepts the key.
    pub(super) async fn check(&self) -> Result {
        let error = self.batch("none").await.err();
        error.filter(|error| !error.is_unknown_id()).map_or(Ok(()), Err)
    }

    pub(super) async fn page(&self, path: &str) -> Result<Value> {
        self.json(self.request(Method::GET, path, "")?).await
    }

    /// Returns the ID of the job, which is the same in each call.
    pub(super) async fn submit_job(&self, job: &Submission) -> Result<String> {
        let mut request = self.request(Method::POST, self.endpoint(), "")?;
        request.body_mut().clone_from(&job.body);
        for (name, value) in [
            ("prefer", "respond-async"),
            ("idempotency-key", job.key.as_str()),
            ("content-type", job.mime.as_str()),
        ] {
            request
                .headers_mut()
                .insert(name, value.parse().map_err(|it| self.broken(it))?);
        }
        let mut body = Vec::new();
        match self.send(request, &mut body).await?.status {
            StatusCode::ACCEPTED => Ok(serde_json::from_slice::<Created>(&body)?.id),
            _ => Err(ApiError::NoJobs),
        }
    }

    /// Returns the response of a job that has ended, with any status.
    pub(super) async fn job_result(&self, id: &str, dir: &Path) -> Result<Response<SpooledTempFile>> {
        let request = self.request(Method::GET, &format!("/mosec/jobs/{id}/result"), "")?;
        let mut body = tempfile::spooled_tempfile_in(LARGE_BYTES, dir);
        let head = self.send(request, &mut body).await?;
        body.rewind()?;
        Ok(Response::from_parts(head, body))
    }

    pub(super) async fn delete_job(&self, id: &str) -> Result {
        // If the job has not ended, the first call only cancels it.
        for _ in 0..2 {
            let request = self.request(Method::DELETE, &format!("/mosec/jobs/{id}"), "")?;
            match self.send(request, &mut io::sink()).await.map(|head| head.status) {
                Ok(StatusCode::NO_CONTENT) | Err(ApiError::Rejected { status: 404, .. }) => break,
                other => other?,
            };
        }
        Ok(())
    }

    fn endpoint(&self) -> &str {
        self.url.path_and_query().map_or("/", |path| path.as_str())
    }

    fn request(&self, method: Method, path: &str, body: impl Into<String>) -> Result<Request<Vec<Piece>>> {
        let mut url = self.url.clone().into_parts();
        url.path_and_query = Some(path.parse().map_err(|it| self.broken(it))?);
        let mut request = Request::builder()
            .method(method)
            .uri(url)
            .body(vec![Piece::Text(body.into())])
            .map_err(|it| self.broken(it))?;
        *request.headers_mut() = self.headers.clone();
        Ok(request)
    }

    async fn json<T: DeserializeOwned>(&self, request: Request<Vec<Piece>>) -> Result<T> {
        let mut body = Vec::new();
        self.send(request, &mut body).await?;
        Ok(serde_json::from_slice(&body)?)
    }

    async fn send(&self, request: Request<Vec<Piece>>, sink: &mut dyn Write) -> Result<Parts> {
        let (head, body) = self.begin(request).await?.into_parts();
        // The 409 for an unfinished job also has this header.
        let job = head.headers.get("mosec-job-status");
        if head.status.is_success() || job.is_some_and(|status| status != "queued" && status != "running") {
            return self.copy(body, sink).await.map(|()| head);
        }
        let mut text = Vec::new();
        self.copy(body, &mut text).await?;
        let json: Value = serde_json::from_slice(&text).unwrap_or_default();
        // Routes send their errors as a line of text, and proxies send pages.
        let plain = str::from_utf8(&text)
            .ok()
            .filter(|text| (1..500).contains(&text.len()) && !text.contains('<'));
        let message = json["error"]["message"]
            .as_str()
            .or(plain)
            .or(head.status.canonical_reason());
        let hint = head
            .headers
            .get("mosec-hint")
            .and_then(|hint| hint.to_str().ok())
            .filter(|_| head.status == StatusCode::PAYLOAD_TOO_LARGE);
        Err(ApiError::Rejected {
            status: head.status.as_u16(),
            code: json["error"]["code"].as_str().unwrap_or_default().into(),
            message: Vec::from_iter(message.into_iter().chain(hint)).join(": "),
        })
    }

    async fn begin(&self, request: Request<Vec<Piece>>) -> Result<Response<Incoming>> {
        let (head, pieces) = request.into_parts();
        let has_file = pieces.iter().any(|it| matches!(it, Piece::File { .. }));
        let (chunks, length) = body::open(pieces).map_err(ApiError::Unreadable)?;
        let response = if has_file && length > LARGE_BYTES as u64 {
            self.client.send_large(Request::from_parts(head, chunks), length)
        } else {
            let whole = chunks
                .collect::<io::Result<Vec<_>>>()
                .map_err(ApiError::Unreadable)?;
            self.client.send(Request::from_parts(head, whole.concat().into()))
        };
        self.within(TIMEOUT + Duration::from_secs(length / MIN_UPLOAD_RATE), response)
            .await?
            .map_err(|it| self.broken(it))
    }

    async fn copy(&self, mut body: Incoming, sink: &mut dyn Write) -> Result {
        while let Some(frame) = self.within(TIMEOUT, body.frame()).await? {
            let frame = frame.map_err(|it| self.broken(it))?;
            sink.write_all(&frame.into_data().unwrap_or_default())?;
        }
        Ok(())
    }

    async fn within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Result<T> {
        tokio::time::timeout(timeout, work)
            .await
            .map_err(|it| self.broken(it))
    }

    fn broken(&self, error: impl Into<anyhow::Error>) -> ApiError {
        let error: anyhow::Error = error.into();
        let cause = error.root_cause().to_string();
        // Hyper reports an error of the body as one of its user.
        if error.root_cause().is::<io::Error>()
            && error
                .chain()
                .any(|it| it.downcast_ref().is_some_and(hyper::Error::is_user))
        {
            return ApiError::Unreadable(io::Error::other(cause));
        }
        let default = if self.url.scheme_str() == Some("https") {
            443
        } else {
            80
        };
        let port = self.url.port_u16().unwrap_or(default);
        let address = format!("{}:{port}", self.url.host().unwrap_or_default());
        ApiError::Connection { address, cause }
    }
}
