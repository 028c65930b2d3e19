//! Runs the calls of the Open Inference Protocol. Those for a worker become requests of HTTP, and take their steps.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH};
use hyper::{HeaderMap, Method};
use mosec_types::ErrorCode;
use mosec_types::spec::TENSOR_MODELS_PATH;
use prost::Message;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::HEALTH_CHECK;
use super::contents::take_field;
use super::messages::{ConfigResponse, Model, ModelMetadata, ServerMetadata};
use super::translate::{self, BinaryForm, MAX_OUTLINE_BYTES};
use super::wire::{self, GrpcError};
use crate::access_log;
use crate::http::errors::ErrorFormat;
use crate::http::hint;
use crate::http::request_body::RequestBody;
use crate::http::response::HttpResponse;
use crate::limits::body_memory::MemoryPermit;
use crate::pages::tensors::{EXTENSIONS, SERVER_NAME, are_ready};
use crate::request::inbound::Inbound;
use crate::request::{self, Admitted, key_rejection};
use crate::routing::route::JSON_LENGTH;
use crate::routing::table::RouteTable;
use crate::routing::table::hosts::RouteHost;
use crate::routing::tensors::TensorRoutes;
use crate::routing::weighted::PathRoutes;
use crate::shared::Shared;

/// Copying this much takes about 0.5 ms. More work runs on another thread.
const MAX_INLINE_BYTES: usize = 2 << 20;
/// A byte of typed contents takes about as long as this many bytes of a copy.
const TYPED_COST: usize = 32;
/// The deadline of a client cancels its request this long before it would expire, and count against the revision.
const DEADLINE_MARGIN: Duration = Duration::from_millis(10);
const OTHER_METHOD: &str = "the method is not supported: use ModelInfer, ModelMetadata, ModelConfig, ModelReady, ServerMetadata, ServerReady or ServerLive";

pub(super) struct GrpcCall<'a> {
    pub(super) shared: &'a Arc<Shared>,
    pub(super) request: &'a mut Inbound,
    pub(super) deadline: Option<Instant>,
}

impl GrpcCall<'_> {
    pub(super) async fn serve(&mut self, method: &str) -> Result<HttpResponse, GrpcError> {
        match method {
            "ModelInfer" => self.infer().await,
            "ModelMetadata" => self.describe::<ModelMetadata>("").await,
            "ModelConfig" => self.describe::<ConfigResponse>("/config").await,
            "ModelReady" | "ServerReady" | "ServerLive" | "ServerMetadata" => self.probe(method).await,
            HEALTH_CHECK => self.check_health().await,
            _ => Err(GrpcError::new(ErrorCode::MethodNotAllowed, OTHER_METHOD)),
        }
    }

    /// Serves `grpc.health.v1`. Like Triton, it reports `ServerReady` for any name of a service.
    async fn check_health(&mut self) -> Result<HttpResponse, GrpcError> {
        const SERVING: u32 = 1;
        const NOT_SERVING: u32 = 2;
        self.read_small_message().await?;
        access_log::record(|line| line.is_omitted = true);
        let status = if self.is_server_ready() {
            SERVING
        } else {
            NOT_SERVING
        };
        // A number is encoded as a message with the field 1.
        wire::respond(&status, HeaderMap::new())
    }

    fn is_server_ready(&self) -> bool {
        let table = self.shared.router.routes.load();
        let models = &table.for_tensors(&self.request.head).tensors.by_name;
        !models.is_empty() && are_ready(self.shared, models.values())
    }

    async fn probe(&mut self, method: &str) -> Result<HttpResponse, GrpcError> {
        let Model { name, version } = self.read_model().await?;
        access_log::record(|line| line.is_omitted = true);
        let table = self.shared.router.routes.load();
        let is_healthy = match method {
            "ServerLive" => true,
            "ServerReady" => self.is_server_ready(),
            "ModelReady" => tensors_with(&table, RouteHost::of(&self.request.head), &name)
                .find(&name, &version)
                .is_ok_and(|it| are_ready(self.shared, [it])),
            _ => {
                let metadata = ServerMetadata {
                    name: SERVER_NAME.into(),
                    version: env!("CARGO_PKG_VERSION").into(),
                    extensions: EXTENSIONS.map(String::from).into(),
                };
                return wire::respond(&metadata, HeaderMap::new());
            }
        };
        // A `bool` is encoded as a message with the field 1.
        wire::respond(&is_healthy, HeaderMap::new())
    }

    async fn describe<M: Message + DeserializeOwned>(
        &mut self,
        end: &str,
    ) -> Result<HttpResponse, GrpcError> {
        let Model { name, version } = self.read_model().await?;
        let admitted = self.admit(Method::GET, &name, &version, end).await?;
        let (headers, body) = self.run(admitted).await?;
        wire::respond(
            &serde_json::from_slice::<M>(&body).map_err(|_| invalid_result())?,
            headers,
        )
    }

    async fn infer(&mut self) -> Result<HttpResponse, GrpcError> {
        let shared = self.shared;
        let limit = self.limit_for_client()?;
        shared.admission.reserve(&mut self.request.permits)?;
        // The message and its copy share a permit. With two, a large call would wait for itself.
        let mut permit = MemoryPermit::default();
        let host = self.request.head.extensions.get::<RouteHost>().cloned();
        let describe_limit =
            |start: &[u8]| describe_limit(shared, host.as_ref().map(|it| &*it.0), start, limit);
        let message = wire::read(shared, self.request, limit, describe_limit, &mut permit).await?;
        let size = message.len();
        let mut message = translate::decode(message)?;
        let name = &message.model_name;
        let version = &message.model_version;
        let admitted = self.admit(Method::POST, name, version, "/infer").await?;
        let id = std::mem::take(&mut message.id);
        let typed: usize = message
            .inputs
            .iter()
            .flat_map(|it| &it.contents)
            .map(Bytes::len)
            .sum();
        let form = compute(typed * TYPED_COST, move || Ok(BinaryForm::new(message)?)).await?;
        let reserved = if form.size as u64 <= admitted.route.pipeline.max_request_bytes {
            shared.body_memory.grow(&mut permit, size + form.size).await
        } else {
            Err(ErrorCode::BodyTooLarge)
        };
        if let Err(code) = reserved {
            let Admitted { route, id } = admitted;
            let reply = request::reject(shared, &route, id, &self.request.head, code.into());
            return Err(GrpcError(Box::new(reply.response)));
        }
        let write = move || Ok((form.write()?, permit));
        let ((body, json_bytes), mut permit) = compute(size + typed * TYPED_COST, write).await?;
        permit.shrink(body.len());
        self.request.head.headers.insert(JSON_LENGTH, json_bytes.into());
        self.request.body = RequestBody::Read(permit.attach_to(body));

        let (mut headers, body) = self.run(admitted).await?;
        let json_bytes = headers
            .remove(JSON_LENGTH)
            .and_then(|it| it.to_str().ok()?.parse().ok());
        let size = body.len();
        let result = json_bytes
            .and_then(|bytes| translate::to_response(body, bytes, id))
            .ok_or_else(invalid_result)?;
        compute(size, move || wire::respond_with_tensors(result, headers)).await
    }

    /// Returns the limit for a message whose model is not known yet, unless the client may use no model.
    fn limit_for_client(&self) -> Result<u64, GrpcError> {
        let table = self.shared.router.routes.load();
        if table.tensors.max_open_bytes != Some(table.tensors.max_request_bytes)
            && let Err(rejection) = self.shared.keys.identify(&self.request.head.headers)
        {
            if let Some(limit) = table.tensors.max_open_bytes {
                return Ok(limit);
            }
            self.shared.metrics.count_unrouted(rejection.name());
            access_log::record(|line| line.error = Some(rejection.name()));
            return Err(GrpcError(Box::new(key_rejection::to_response(
                rejection,
                ErrorFormat::Tensors,
            ))));
        }
        Ok(table.tensors.max_request_bytes)
    }

    async fn read_model(&mut self) -> Result<Model, GrpcError> {
        let message = self.read_small_message().await?;
        Model::decode(message).map_err(|error| error.to_string().into())
    }

    async fn read_small_message(&mut self) -> Result<Bytes, GrpcError> {
        let limit = MAX_OUTLINE_BYTES as u64;
        let describe_limit =
            |_: &[u8]| format!("the limit is {limit} bytes for this method: send only a name");
        wire::read(
            self.shared,
            self.request,
            limit,
            describe_limit,
            &mut MemoryPermit::default(),
        )
        .await
    }

    /// Changes the head to that of the same call over HTTP, and admits the request.
    async fn admit(
        &mut self,
        method: Method,
        name: &str,
        version: &str,
        end: &str,
    ) -> Result<Admitted, GrpcError> {
        let router = &self.shared.router;
        let host = RouteHost::of(&self.request.head);
        let found = tensors_with(&router.routes.load(), host, name)
            .find(name, version)
            .map(|_| ());
        found.map_err(|text| GrpcError::new(ErrorCode::UnknownRoute, text))?;
        let head = &mut self.request.head;
        head.uri = [TENSOR_MODELS_PATH, name, end]
            .concat()
            .try_into()
            .or(Err(ErrorCode::Internal))?;
        head.method = method;
        head.headers.remove(CONTENT_LENGTH);
        head.headers.remove(CONTENT_ENCODING);
        request::admit(self.shared, self.request)
            .await
            .map_err(|reply| GrpcError(Box::new(reply.response)))
    }

    /// Returns the headers and the body of the worker's result.
    async fn run(&mut self, mut admitted: Admitted) -> Result<(HeaderMap, Bytes), GrpcError> {
        admitted.route = admitted
            .route
            .with_deadline(self.deadline.map(|end| end + DEADLINE_MARGIN));
        let response = request::run(self.shared, admitted, self.request).await.response;
        self.request.body = RequestBody::default();
        if !response.status().is_success() {
            return Err(GrpcError(Box::new(response)));
        }
        let (head, mut body) = response.into_parts();
        if let Some(bytes) = body.full_bytes() {
            return Ok((head.headers, bytes.clone()));
        }
        let mut bytes = Vec::new();
        let mut permit = MemoryPermit::default();
        while let Some(frame) = body.frame().await {
            let data = frame.or(Err(ErrorCode::Worker))?.into_data().unwrap_or_default();
            if bytes.len() + data.len() > mosec_dispatch::large::MAX_BYTES {
                return Err(GrpcError::new(
                    ErrorCode::Worker,
                    "the result exceeds 1 GiB: use HTTP",
                ));
            }
            self.shared
                .result_memory
                .grow(&mut permit, bytes.len() + data.len())
                .await?;
            bytes.extend_from_slice(&data);
        }
        Ok((head.headers, permit.attach_to(bytes.into())))
    }
}

/// Returns the routes among which the same call over HTTP would look for a model.
fn tensors_with<'t>(table: &'t RouteTable, host: Option<&str>, name: &str) -> &'t TensorRoutes {
    match host {
        Some(_) => &table.for_path(host, &[TENSOR_MODELS_PATH, name].concat()).tensors,
        None => &table.tensors,
    }
}

/// Explains the limit of the model that the `start` of a message names. `applied`: the limit that the message exceeds.
fn describe_limit(shared: &Shared, host: Option<&str>, mut start: &[u8], applied: u64) -> String {
    let table = shared.router.routes.load();
    // Encoders write fields in the order of their numbers.
    let route = match take_field(&mut start) {
        Ok((1, name)) => {
            let name = String::from_utf8_lossy(name);
            tensors_with(&table, host, &name).by_name.get(&*name)
        }
        _ => None,
    };
    match route.and_then(PathRoutes::main_route) {
        Some(route) if route.pipeline.max_request_bytes <= applied => {
            hint::of_size(route.pipeline.max_request_bytes)
        }
        Some(_) => format!("the limit is {applied} bytes for a client without a valid API key: send one"),
        None => format!("the limit is {applied} bytes for any model, and the message names no known one"),
    }
}

fn invalid_result() -> GrpcError {
    GrpcError::new(
        ErrorCode::Worker,
        "the result does not follow the Open Inference Protocol: add TensorMixin to the worker",
    )
}

/// Runs work that takes as long as a copy of `bytes`.
async fn compute<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> Result<T, GrpcError> + Send + 'static,
) -> Result<T, GrpcError> {
    if bytes <= MAX_INLINE_BYTES {
        return work();
    }
    mosec_tasks::spawn_blocking(work)
        .await
        .or(Err(ErrorCode::Internal))?
}
