//! Converts the value of `--log-level` to a filter. Pure.

use mosec_types::units::parse_choice;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

/// The libraries whose messages do not help operators.
const QUIET_LIBRARIES: &str = "openraft=off,sled=warn,quinn=warn,rustls=warn,h2=warn,hyper=warn,tonic=warn";

/// The target that a module had in a release, and its target now. Filters with the first one keep selecting the module.
const MOVED_TARGETS: &[(&str, &str)] = &[
    (
        "mosec_control_plane::reconcile::reconciler",
        "mosec_control_plane::leader::reconciler",
    ),
    ("mosec_control_plane::reports", "mosec_scheduler::reports"),
    ("mosec_gateway::request::engine", "mosec_gateway::request::tunnel"),
    ("mosec_node_agent::code", "mosec_provision::code"),
    ("mosec_node_agent::isolation", "mosec_provision::isolation"),
    ("mosec_node_agent::model_files", "mosec_provision::model_files"),
    ("mosec_node_agent::secrets", "mosec_provision::secrets"),
    ("mosec_shm_ring::system", "mosec_os"),
    ("mosec_wire::control", "mosec_api"),
    ("mosec_wire::http", "mosec_tls::http"),
    ("mosec_wire::link", "mosec_link"),
    (
        "mosec_wire::link::transport::detour",
        "mosec_link::transport::tcp_fallback",
    ),
    ("mosec_wire::port", "mosec_os::port"),
    ("mosec_wire::tls", "mosec_tls"),
];

/// `level`: as in [`init_logging`](super::init_logging).
pub(super) fn parse(level: &str) -> EnvFilter {
    // Other names of levels are those of the filter, in any case.
    let level = parse_choice(level, &[("warning", "warn")]).unwrap_or(level.trim());
    let directives = if level.contains(['=', ',']) {
        level.to_owned()
    } else if level.parse::<LevelFilter>().is_ok() {
        format!("{level},{QUIET_LIBRARIES}")
    } else {
        // Other words name a module. If there is no such module, errors must still appear.
        format!("error,{level},{QUIET_LIBRARIES}")
    };
    EnvFilter::try_new(with_current_targets(&directives)).unwrap_or_else(|_| EnvFilter::new("info"))
}

/// Adds a directive for each moved module that one of the `directives` has selected in a release.
fn with_current_targets(directives: &str) -> String {
    let mut named = Vec::from_iter(directives.split(',').map(split_target));
    // Of two directives with the same target, the later one counts. It must come from the more specific one.
    named.sort_by_key(|(target, _)| target.len());
    let mut all = Vec::new();
    for (target, rest) in named {
        for &(former, current) in MOVED_TARGETS {
            if let Some(submodule) = target.strip_prefix(former) {
                all.push(format!("{current}{submodule}{rest}"));
            } else if former.starts_with(target) && !current.starts_with(target) {
                all.push(format!("{current}{rest}"));
            }
        }
    }
    all.push(directives.to_owned());
    all.join(",")
}

/// Splits a directive such as `target[span]=level` after its target.
fn split_target(directive: &str) -> (&str, &str) {
    directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len()))
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// Returns whether the filter shows debug messages of a link, of the API, and of the gateway.
    fn shown(level: &str) -> [bool; 3] {
        let subscriber = tracing_subscriber::registry().with(parse(level));
        tracing::subscriber::with_default(subscriber, || {
            [
                tracing::enabled!(target: "mosec_link::transport::tcp", tracing::Level::DEBUG),
                tracing::enabled!(target: "mosec_api::client", tracing::Level::DEBUG),
                tracing::enabled!(target: "mosec_gateway::cluster", tracing::Level::DEBUG),
            ]
        })
    }

    #[test]
    fn a_filter_selects_a_module_by_its_current_or_its_released_target() {
        for (level, expected) in [
            ("info", [false, false, false]),
            ("debug", [true, true, true]),
            ("mosec=debug", [true, true, true]),
            ("mosec_link=debug", [true, false, false]),
            ("mosec_wire", [true, true, false]),
            ("info,mosec_wire=debug", [true, true, false]),
            ("debug,mosec_wire::control=warn", [true, false, true]),
            ("mosec_wire::link::transport=debug", [true, false, false]),
            ("mosec_wire::link::frame=debug", [false, false, false]),
            ("mosec_wire::link=warn,mosec_wire=debug", [false, true, false]),
            ("mosec_api=warn,mosec_wire=debug", [true, false, false]),
        ] {
            assert_eq!(shown(level), expected, "{level}");
        }
    }
}
