//! The errors of requests that have no route yet, as JSON. Pure.

use bytes::Bytes;
use hyper::StatusCode;
use mosec_types::ErrorCode;
use mosec_types::spec::MODELS_PATH;
use mosec_types::text::list_some;

use super::name::NameError;
use crate::config::Config;
use crate::http::errors::{self, ErrorFormat};
use crate::http::reply::Failure;
use crate::http::response::{self, HttpResponse};
use crate::keys::Rejection;
use crate::request::key_rejection;

const MODEL_REQUIRED: &str = "model_required";
const MODEL_NOT_FOUND: &str = "model_not_found";

#[derive(Debug)]
pub(super) enum ModelRefusal {
    Name(NameError),
    /// `paths`: the other paths at which the client may use this model.
    NotFound {
        name: String,
        paths: Vec<String>,
    },
    /// The model serves chat completions at the path `chat`, and the client uses another API for chats.
    OtherApi {
        name: String,
        chat: String,
        remedy: &'static str,
    },
    /// The revision in the ID of a stored response no longer gets requests.
    ResponseLost,
    Key(Rejection),
    /// The body has more than this number of bytes.
    TooLarge(u64),
    Gateway(ErrorCode),
}

impl ModelRefusal {
    /// Returns the name of the error in the access log.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Name(_) => MODEL_REQUIRED,
            Self::NotFound { .. } | Self::OtherApi { .. } | Self::ResponseLost => MODEL_NOT_FOUND,
            Self::Key(rejection) => rejection.name(),
            Self::TooLarge(_) => ErrorCode::BodyTooLarge.name(),
            Self::Gateway(code) => code.name(),
        }
    }

    pub(super) fn failure(&self) -> Option<Failure> {
        let code = match *self {
            Self::Name(_) | Self::NotFound { .. } | Self::OtherApi { .. } | Self::ResponseLost => {
                return None;
            }
            Self::Key(rejection) => return Some(Failure::Key(rejection)),
            Self::TooLarge(_) => ErrorCode::BodyTooLarge,
            Self::Gateway(code) => code,
        };
        Some(Failure::Error {
            code,
            may_have_run: false,
        })
    }

    pub(super) fn into_response(self, format: ErrorFormat, config: &Config) -> HttpResponse {
        let with_code = |code: ErrorCode, text: Option<String>| {
            format.apply(errors::text_response(code, text.map(Bytes::from)), code.name())
        };
        match self {
            Self::Name(error) => format.apply(
                response::text(StatusCode::BAD_REQUEST, error.to_string()),
                MODEL_REQUIRED,
            ),
            Self::NotFound { name, paths } => {
                let text = match paths.as_slice() {
                    [] => format!(
                        "the model {name:?} does not exist, or the API key may not use it: GET {MODELS_PATH} lists the models"
                    ),
                    paths => format!(
                        "the model {name:?} does not serve this path: use {}",
                        list_some(paths)
                    ),
                };
                format.apply(response::text(StatusCode::NOT_FOUND, text), MODEL_NOT_FOUND)
            }
            Self::OtherApi { name, chat, remedy } => {
                let text = format!("the model {name:?} serves {chat}, but not this path: {remedy}");
                format.apply(response::text(StatusCode::NOT_FOUND, text), MODEL_NOT_FOUND)
            }
            Self::ResponseLost => {
                let text = "the revision that stored this response no longer serves this path: create the response again";
                format.apply(response::text(StatusCode::NOT_FOUND, text), MODEL_NOT_FOUND)
            }
            Self::Key(rejection) => key_rejection::to_response(rejection, format),
            Self::TooLarge(limit) => {
                let code = ErrorCode::BodyTooLarge;
                with_code(
                    code,
                    Some(format!(
                        "{}: the limit is {limit} bytes (`max_request_size`)",
                        code.text()
                    )),
                )
            }
            Self::Gateway(code @ ErrorCode::UploadLimit) => with_code(
                code,
                Some(errors::with_client_limit(
                    code.text(),
                    config.http.max_client_uploads,
                )),
            ),
            Self::Gateway(code) => with_code(code, None),
        }
    }
}
