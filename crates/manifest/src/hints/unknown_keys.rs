//! Explains unknown keys: words of scripts and other tools, keys at the wrong level, and typing errors.

use crate::hints::nearest::nearest_word;
use crate::{keys, stage};

/// Keys, and their names in scripts, Compose, Kubernetes, Ray Serve, LitServe and `huggingface_hub`.
const SYNONYMS: &[(&str, &[&str])] = &[
    ("pipeline", &["name"]),
    ("stages", &["workers", "services", "steps"]),
    ("requirements", &["dependencies", "packages", "pip"]),
    (
        "conda",
        &["system_packages", "apt", "python_version", "conda_env"],
    ),
    (
        "replicas",
        &[
            "num",
            "workers",
            "num_workers",
            "num_replicas",
            "min_replicas",
            "instances",
            "count",
        ],
    ),
    ("worker", &["class", "module", "import_path"]),
    ("engine", &["command", "cmd", "entrypoint"]),
    ("args", &["params", "parameters", "arguments", "init_kwargs"]),
    ("env", &["secrets", "variables"]),
    ("gpus", &["devices", "num_gpus"]),
    (
        "max_wait",
        &["max_wait_time", "batch_timeout", "batch_wait_timeout_s"],
    ),
    ("max_concurrency", &["max_ongoing_requests"]),
    ("attempts", &["retries", "max_retries"]),
    ("path", &["route", "endpoint", "url"]),
    ("revision", &["branch", "tag", "commit"]),
    ("include", &["allow_patterns"]),
    ("exclude", &["ignore_patterns"]),
];

/// Keys of other tools that need more than another name, each with a key of the same map and the advice.
const REPLACEMENTS: &[(&[&str], &str, &str)] = &[
    (
        &["resources", "limits", "ray_actor_options"],
        "gpus",
        "set `gpus`, `cpus` and `memory` directly in the stage",
    ),
    (
        &["resources", "accelerator"],
        "stages",
        "set `gpus`, `cpus` and `memory` in a stage",
    ),
    (
        &["accelerator", "accelerator_type"],
        "gpus",
        "write `gpus: 1` for a GPU, and select nodes with `node_selector`",
    ),
    (
        &["local_dir", "cache_dir"],
        "repo",
        "remove it, and load the model by its name or from $MOSEC_MODEL_DIR",
    ),
];

/// Returns the problem of `key` in a map that has the keys `known`.
pub(crate) fn explain(key: &str, known: &[&str]) -> String {
    let expected = format!("expected one of {}", known.join(", "));
    for (keys, neighbor, advice) in REPLACEMENTS {
        if keys.contains(&key) && known.contains(neighbor) {
            return format!("unknown key, {advice} ({expected})");
        }
    }
    let synonym = SYNONYMS
        .iter()
        .find(|(name, others)| known.contains(name) && others.contains(&key));
    let word = synonym
        .map(|(name, _)| *name)
        .or_else(|| nearest_word(key, known.iter().copied()));
    match (word, place_of(key).filter(|_| synonym.is_none())) {
        (Some(word), Some(place)) => {
            format!("unknown key, move it {place}, or did you mean {word:?}? ({expected})")
        }
        (None, Some(place)) => format!("unknown key, move it {place} ({expected})"),
        (Some(word), None) => format!("unknown key, did you mean {word:?}? ({expected})"),
        (None, None) => format!("unknown key, {expected}"),
    }
}

fn place_of(name: &str) -> Option<&'static str> {
    // Many things have a name, so this one does not tell its place.
    if name == "name" {
        return None;
    }
    if stage::table::ALL.iter().any(|setting| setting.name() == name) {
        return Some("into a stage");
    }
    let places = [
        (keys::pipeline(), "to the top level"),
        (keys::route(), "into an item of `routes`"),
        (keys::jobs(), "into `jobs` of a route"),
        (keys::rollout(), "into `rollout`"),
        (keys::canary(), "into `rollout.canary`"),
        (keys::thresholds(), "into `rollout.thresholds`"),
    ];
    places
        .into_iter()
        .find_map(|(keys, place)| keys.iter().any(|key| key.name == name).then_some(place))
}
