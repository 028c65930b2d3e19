//! HTTP messages: reads the bodies of requests, and creates responses in all their forms.

pub(crate) mod compression;
pub(crate) mod connection_headers;
pub(crate) mod cors;
pub(crate) mod edited_body;
pub(crate) mod errors;
pub(crate) mod events;
pub(crate) mod file_body;
pub(crate) mod hint;
pub(crate) mod reply;
pub(crate) mod request_body;
pub(crate) mod resend;
pub(crate) mod response;
pub(crate) mod response_body;
pub(crate) mod server_timing;
pub(crate) mod stall;
pub(crate) mod worker_response;
