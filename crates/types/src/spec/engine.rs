//! Specification of an engine: an HTTP server that a stage runs instead of a worker class.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::host::check_host;
use super::{ImageSpec, Problems, is_header_name, millis};

/// Default of [`EngineSpec::health`]. Most inference engines provide this path.
pub const DEFAULT_HEALTH_PATH: &str = "/health";
/// Default of [`EngineSpec::start_timeout`]. Large models are often downloaded first.
pub const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(1800);
/// Default `max_concurrency` of a stage with an engine.
pub const DEFAULT_ENGINE_CONCURRENCY: u32 = 256;
/// Default timeout of a stage with an engine. Equal to that of the `openai` client.
pub const DEFAULT_ENGINE_TIMEOUT: Duration = Duration::from_secs(600);
/// Default path for a pipeline that only has an engine. Equal to the start of all paths of the OpenAI API.
pub const DEFAULT_ENGINE_ROUTE: &str = "/v1";
/// Content type that is recorded for engines. Their responses have their own.
pub(super) const ENGINE_MIME: &str = "application/octet-stream";
/// Placeholders for the address of an engine. Its command must contain one of them.
const ADDRESS_PLACEHOLDERS: [&str; 2] = ["{socket}", "{port}"];

/// An HTTP server, for example an inference engine such as vLLM, or an ASGI app.
///
/// The gateway passes requests to it unchanged, and streams their bodies in both directions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EngineSpec {
    /// Command line, which is split into arguments without a shell. `{socket}` is replaced by the path of the Unix socket on
    /// which the engine has to listen, and `{port}` by a TCP port on 127.0.0.1.
    pub command: String,
    /// Path that returns a status below 500 when the engine is ready, or below 400 with [`EngineRules::strict_health`].
    pub health: String,
    /// Maximum time until the engine is ready.
    #[serde(with = "millis")]
    pub start_timeout: Duration,
    /// If `None`, requests go to the replica with the lowest load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    #[serde(default, skip_serializing_if = "EngineRules::are_off")]
    pub rules: EngineRules,
    /// Whether gateways ask for the usage of streams whose clients do not, on routes with models.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub include_usage: bool,
    /// Whether the IDs of stored responses name their replica, so that later requests reach it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sticky_responses: bool,
    /// If set, all requests of a session reach the process that has begun it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sessions: Option<Sessions>,
    /// If set, the engine gets this name in the header `Host`, instead of the one that the client has sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_header: Option<String>,
    /// Unless this is empty, a health check passes only if its body has one of these texts as whole words.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub health_contains: Vec<String>,
    /// Status with which the engine refuses a request before any work. Gateways queue such a request again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub busy_status: Option<u32>,
    /// If set, the engine runs in a container. `command` then has the arguments that follow the image, and may be empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageSpec>,
    /// If set, each replica has a process, called a rank, on this many nodes. The commands may then contain `{rank}`,
    /// `{leader}` and `{leader_port}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<u32>,
    /// Replaces `command` for all ranks except 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_nodes: Option<String>,
}

/// Rules that release 0.1.0 did not have. They are off in its revisions, and its processes ignore them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EngineRules {
    /// A health check fails with a status of 400 to 499, too.
    pub strict_health: bool,
    /// A request that has reached an engine is only repeated if it is idempotent, or an inference request of OpenAI's API.
    pub safe_retries: bool,
    /// Only trusted proxies may send headers such as `x-forwarded-for`.
    pub check_forwarded: bool,
    /// A request for the page at a route's `strip` is redirected to the same path with a final slash.
    pub redirect_root: bool,
}

impl EngineRules {
    /// The rules of a new stage without settings. Its health path is a guess, so the app may not have it.
    pub const NEW: Self = Self {
        strict_health: false,
        safe_retries: true,
        check_forwarded: true,
        redirect_root: true,
    };

    pub fn are_off(&self) -> bool {
        *self == Self::default()
    }
}

/// The part of a request that selects its replica, so that related requests find their data in its cache.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Affinity {
    /// The value of the header with this name.
    Header(String),
    /// The value of the cookie with this name.
    Cookie(String),
    /// The start of the conversation in a request of the OpenAI API. Only for engines.
    Prompt,
    /// The first part of the prompt's text that not too many requests share (ADR 108). Only for engines.
    Prefix,
    /// The name among the `models` of the route. Only for workers.
    Model,
}

impl TryFrom<String> for Affinity {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        // Names of cookies consist of the same characters as those of headers.
        let is_name = |name: &str| is_header_name(&name.to_ascii_lowercase());
        let (kind, name) = text
            .split_once(':')
            .map_or((&*text, None), |(kind, name)| (kind, Some(name)));
        match (kind.to_ascii_lowercase().as_str(), name) {
            ("header", Some(name)) if is_name(name) => Ok(Self::Header(name.into())),
            ("cookie", Some(name)) if is_name(name) => Ok(Self::Cookie(name.into())),
            ("prompt", None) => Ok(Self::Prompt),
            ("prefix", None) => Ok(Self::Prefix),
            ("model", None) => Ok(Self::Model),
            _ => Err(format!(
                "expected prefix, prompt, model, header:NAME or cookie:NAME, found {text:?}"
            )),
        }
    }
}

impl From<Affinity> for String {
    fn from(affinity: Affinity) -> Self {
        match affinity {
            Affinity::Header(name) => format!("header:{name}"),
            Affinity::Cookie(name) => format!("cookie:{name}"),
            Affinity::Prompt => "prompt".into(),
            Affinity::Prefix => "prefix".into(),
            Affinity::Model => "model".into(),
        }
    }
}

/// The place in which responses name a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Sessions {
    /// A cookie that the gateway sets.
    Cookie,
    /// The engine's header with this name.
    Header(String),
    /// The engine's JSON field with this name.
    Field(String),
}

impl TryFrom<String> for Sessions {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let (kind, name) = text.split_once(':').unwrap_or_default();
        let is_name = is_header_name(&name.to_ascii_lowercase());
        match kind.to_ascii_lowercase().as_str() {
            "header" if name.eq_ignore_ascii_case("set-cookie") => Err(format!(
                "expected `cookie` for an app with cookies, found {text:?}"
            )),
            "field" if name.contains('.') => Err(format!(
                "expected only the last name of a nested field, found {text:?}"
            )),
            "header" if is_name => Ok(Self::Header(name.into())),
            "field" if is_name => Ok(Self::Field(name.into())),
            _ if text.eq_ignore_ascii_case("cookie") => Ok(Self::Cookie),
            _ => Err(format!(
                "expected cookie, header:NAME or field:NAME, found {text:?}"
            )),
        }
    }
}

impl From<Sessions> for String {
    fn from(sessions: Sessions) -> Self {
        match sessions {
            Sessions::Cookie => "cookie".into(),
            Sessions::Header(name) => format!("header:{name}"),
            Sessions::Field(name) => format!("field:{name}"),
        }
    }
}

impl EngineSpec {
    /// Creates an engine with default settings.
    pub fn new(command: impl Into<String>) -> Self {
        Self {
            command: command.into(),
            health: DEFAULT_HEALTH_PATH.into(),
            start_timeout: DEFAULT_START_TIMEOUT,
            affinity: None,
            rules: EngineRules::NEW,
            include_usage: false,
            sticky_responses: false,
            sessions: None,
            host_header: None,
            health_contains: Vec::new(),
            busy_status: None,
            image: None,
            nodes: None,
            other_nodes: None,
        }
    }

    pub(super) fn validate(&self, at: &str, problems: &mut Problems) {
        let command = &self.command;
        problems.check(
            self.image.is_some() || ADDRESS_PLACEHOLDERS.iter().any(|name| command.contains(name)),
            &format!("{at}.command"),
            || {
                format!(
                    "expected {{socket}} or {{port}} in the command, so that the engine listens where requests are sent, found {command:?}"
                )
            },
        );
        problems.check(
            self.image.is_none() || !command.contains("{socket}"),
            &format!("{at}.command"),
            || format!("expected {{port}} instead of {{socket}}, because a container gets requests over TCP, found {command:?}"),
        );
        problems.check(can_be_split(command), &format!("{at}.command"), || {
            format!("expected a closing quote for each opening one, and no backslash at the end, found {command:?}")
        });
        if let Some(Err(problem)) = self.host_header.as_deref().map(check_host) {
            problems.check(false, &format!("{at}.host_header"), || problem);
        }
        problems.check(self.health.starts_with('/'), &format!("{at}.health"), || {
            format!("expected a path that starts with '/', found {:?}", self.health)
        });
        for text in &self.health_contains {
            problems.check(!text.trim().is_empty(), &format!("{at}.health_contains"), || {
                format!("expected a text of the response, such as READY, found {text:?}")
            });
        }
        if let Some(status) = self.busy_status {
            problems.check((400..600).contains(&status), &format!("{at}.busy_status"), || {
                format!("expected 400 to 599, such as 409, found {status}")
            });
        }
        problems.check(
            !self.start_timeout.is_zero(),
            &format!("{at}.start_timeout"),
            || "expected a time above zero, found 0".into(),
        );
    }
}

/// Returns whether Python's `shlex.split` accepts the command.
pub(super) fn can_be_split(command: &str) -> bool {
    let (mut quote, mut is_escaped) = (None, false);
    for character in command.chars() {
        match (quote, character) {
            _ if is_escaped => is_escaped = false,
            (None | Some('"'), '\\') => is_escaped = true,
            (None, '"' | '\'') => quote = Some(character),
            _ if quote == Some(character) => quote = None,
            _ => {}
        }
    }
    quote.is_none() && !is_escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_in_a_command_must_be_closed() {
        for (arguments, is_valid) in [
            (r#"'{"a": 1}'"#, true),
            (r#""it's" \" "\"""#, true),
            (r"'a\'", true),
            ("it's", false),
            ("# it's", false),
            (r#""a\""#, false),
            (r"a\", false),
        ] {
            let mut problems = Problems::with_limit(1);
            EngineSpec::new(format!("serve {{socket}} {arguments}")).validate("engine", &mut problems);
            assert_eq!(problems.into_result().is_ok(), is_valid, "{arguments}");
        }
    }
}
