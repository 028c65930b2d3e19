//! The names that users guess for settings, with the remedy for a manifest and for a script.
//!
//! The names come from Compose, Kubernetes, Ray Serve, LitServe, BentoML and `huggingface_hub`, or they are ours but in
//! the wrong place. The remedies differ, because scripts keep the names of MOSEC: `replicas` is `num` there.

/// Names with the same remedies. If a remedy is `None`, that reader gives its general advice.
struct Guess {
    names: &'static [&'static str],
    in_manifest: Option<Remedy>,
    /// The end of the sentence "instead of NAME, use".
    in_script: Option<&'static str>,
}

/// Remedy for an unknown key of a manifest.
#[derive(Debug, Clone, Copy)]
pub(super) enum Remedy {
    /// The setting has this key. Applies only in a map that accepts the key.
    Rename(&'static str),
    /// The setting needs more than another name. Applies only in a map that accepts the key `neighbor`.
    Rewrite {
        neighbor: &'static str,
        advice: &'static str,
    },
}

impl Remedy {
    /// Returns the key that a map must accept for the remedy to apply.
    fn required_key(self) -> &'static str {
        match self {
            Self::Rename(key) => key,
            Self::Rewrite { neighbor, .. } => neighbor,
        }
    }
}

/// Returns the remedy for the key `name` in a map that accepts the keys `known`.
pub(super) fn remedy_in_manifest(name: &str, known: &[&str]) -> Option<Remedy> {
    guesses_with(name)
        .filter_map(|guess| guess.in_manifest)
        .find(|remedy| known.contains(&remedy.required_key()))
}

/// Returns the setting that a script should use instead of the unknown argument `name`.
pub fn remedy_in_script(name: &str) -> Option<&'static str> {
    guesses_with(name).find_map(|guess| guess.in_script)
}

fn guesses_with(name: &str) -> impl Iterator<Item = &'static Guess> {
    GUESSES.iter().filter(move |guess| guess.names.contains(&name))
}

// Remedies that several rows share.
const ARGS: &str = "`args` of `append_worker`";
const MAX_CONCURRENCY: &str = "`max_concurrency` of the stage";
const MAX_WAIT_TIME: &str = "`max_wait_time` of `append_worker`, in milliseconds";
const NUM: &str = "`num` of the stage";
const RESOURCES: &str = "`gpus` and `cpus` of the stage";
const ROUTE: &str = "`route` of the stage";
const ACCELERATOR_IN_STAGE: Remedy = Remedy::Rewrite {
    neighbor: "gpus",
    advice: "write `gpus: 1` for a GPU, and select nodes with `node_selector`",
};
const RESOURCES_IN_STAGE: Remedy = Remedy::Rewrite {
    neighbor: "gpus",
    advice: "set `gpus`, `cpus` and `memory` directly in the stage",
};

/// A name has several rows if its remedy depends on the map of the manifest. The first remedy that applies is used.
const GUESSES: &[Guess] = &[
    // Pipelines.
    Guess {
        names: &["name"],
        in_manifest: Some(Remedy::Rename("pipeline")),
        in_script: Some("`pipeline` of `Server()`"),
    },
    Guess {
        names: &["workers", "services", "steps"],
        in_manifest: Some(Remedy::Rename("stages")),
        in_script: None,
    },
    Guess {
        names: &["dependencies", "packages", "pip"],
        in_manifest: Some(Remedy::Rename("requirements")),
        in_script: None,
    },
    Guess {
        names: &["system_packages", "apt", "python_version", "conda_env"],
        in_manifest: Some(Remedy::Rename("conda")),
        in_script: None,
    },
    Guess {
        names: &[
            "idle_timeout",
            "max_start_wait",
            "drain_timeout",
            "priority",
            "rollout",
            "keys",
            "requirements",
            "conda",
        ],
        in_manifest: None,
        in_script: Some("the argument of `Server()`"),
    },
    // Replicas.
    Guess {
        names: &["workers", "num_workers", "num_replicas"],
        in_manifest: Some(Remedy::Rename("replicas")),
        in_script: Some(NUM),
    },
    Guess {
        names: &["num", "instances", "count"],
        in_manifest: Some(Remedy::Rename("replicas")),
        in_script: None,
    },
    Guess {
        names: &["workers_per_device", "replicas"],
        in_manifest: None,
        in_script: Some(NUM),
    },
    Guess {
        names: &["min_replicas"],
        in_manifest: Some(Remedy::Rename("replicas")),
        in_script: Some("`replicas` of the stage, and `idle_timeout` of `Server()` to scale to zero"),
    },
    Guess {
        names: &["autoscaling_config", "max_replicas", "target_load"],
        in_manifest: None,
        in_script: Some("`max_replicas` and `target_load` of the stage"),
    },
    // The program of a stage.
    Guess {
        names: &["class", "module", "import_path"],
        in_manifest: Some(Remedy::Rename("worker")),
        in_script: None,
    },
    Guess {
        names: &["command", "cmd", "entrypoint"],
        in_manifest: Some(Remedy::Rename("engine")),
        in_script: None,
    },
    Guess {
        names: &["init_kwargs"],
        in_manifest: Some(Remedy::Rename("args")),
        in_script: Some(ARGS),
    },
    Guess {
        names: &["params", "parameters", "arguments"],
        in_manifest: Some(Remedy::Rename("args")),
        in_script: None,
    },
    Guess {
        names: &["kwargs", "init_args", "user_config"],
        in_manifest: None,
        in_script: Some(ARGS),
    },
    Guess {
        names: &["secrets", "variables"],
        in_manifest: Some(Remedy::Rename("env")),
        in_script: None,
    },
    Guess {
        names: &["stream"],
        in_manifest: None,
        in_script: Some("`yield` in `forward`"),
    },
    Guess {
        names: &[
            "max_batch_cost",
            "max_request_items",
            "zero_copy",
            "resp_mime_type",
        ],
        in_manifest: None,
        in_script: Some("an attribute of the worker class with this name"),
    },
    // Resources.
    Guess {
        names: &["devices", "num_gpus"],
        in_manifest: Some(Remedy::Rename("gpus")),
        in_script: Some(RESOURCES),
    },
    Guess {
        names: &["device", "num_cpus"],
        in_manifest: None,
        in_script: Some(RESOURCES),
    },
    Guess {
        names: &["resources", "ray_actor_options"],
        in_manifest: Some(RESOURCES_IN_STAGE),
        in_script: Some(RESOURCES),
    },
    Guess {
        names: &["limits"],
        in_manifest: Some(RESOURCES_IN_STAGE),
        in_script: None,
    },
    Guess {
        names: &["resources", "accelerator"],
        in_manifest: Some(Remedy::Rewrite {
            neighbor: "stages",
            advice: "set `gpus`, `cpus` and `memory` in a stage",
        }),
        in_script: Some(RESOURCES),
    },
    Guess {
        names: &["accelerator"],
        in_manifest: Some(ACCELERATOR_IN_STAGE),
        in_script: Some(RESOURCES),
    },
    Guess {
        names: &["accelerator_type"],
        in_manifest: Some(ACCELERATOR_IN_STAGE),
        in_script: None,
    },
    // Batches and requests.
    Guess {
        names: &["max_batch_size", "batch_size", "batchable"],
        in_manifest: None,
        in_script: Some("`max_batch_size` of `append_worker`"),
    },
    Guess {
        names: &["batch_timeout", "batch_wait_timeout_s"],
        in_manifest: Some(Remedy::Rename("max_wait")),
        in_script: Some(MAX_WAIT_TIME),
    },
    Guess {
        names: &["max_wait_time"],
        in_manifest: Some(Remedy::Rename("max_wait")),
        in_script: None,
    },
    Guess {
        names: &["max_latency_ms", "max_wait"],
        in_manifest: None,
        in_script: Some(MAX_WAIT_TIME),
    },
    Guess {
        names: &["max_ongoing_requests"],
        in_manifest: Some(Remedy::Rename("max_concurrency")),
        in_script: Some(MAX_CONCURRENCY),
    },
    Guess {
        names: &["concurrency"],
        in_manifest: None,
        in_script: Some(MAX_CONCURRENCY),
    },
    Guess {
        names: &["retries", "max_retries"],
        in_manifest: Some(Remedy::Rename("attempts")),
        in_script: None,
    },
    // Routes.
    Guess {
        names: &["endpoint"],
        in_manifest: Some(Remedy::Rename("path")),
        in_script: Some(ROUTE),
    },
    Guess {
        names: &["route", "url"],
        in_manifest: Some(Remedy::Rename("path")),
        in_script: None,
    },
    Guess {
        names: &["path", "api_path", "route_prefix"],
        in_manifest: None,
        in_script: Some(ROUTE),
    },
    // Model files.
    Guess {
        names: &["branch", "tag", "commit"],
        in_manifest: Some(Remedy::Rename("revision")),
        in_script: None,
    },
    Guess {
        names: &["allow_patterns"],
        in_manifest: Some(Remedy::Rename("include")),
        in_script: None,
    },
    Guess {
        names: &["ignore_patterns"],
        in_manifest: Some(Remedy::Rename("exclude")),
        in_script: None,
    },
    Guess {
        names: &["local_dir", "cache_dir"],
        in_manifest: Some(Remedy::Rewrite {
            neighbor: "repo",
            advice: "remove it, and load the model by its name or from $MOSEC_MODEL_DIR",
        }),
        in_script: None,
    },
    // The command line of a script.
    Guess {
        names: &["port"],
        in_manifest: None,
        in_script: Some("the flag --port or the variable MOSEC_PORT"),
    },
    Guess {
        names: &["host", "address"],
        in_manifest: None,
        in_script: Some("the flag --address or the variable MOSEC_ADDRESS"),
    },
    Guess {
        names: &["log_level"],
        in_manifest: None,
        in_script: Some("the flag --log-level"),
    },
    Guess {
        names: &["debug"],
        in_manifest: None,
        in_script: Some("the flag --debug"),
    },
    Guess {
        names: &["reload"],
        in_manifest: None,
        in_script: Some("the flag --reload"),
    },
    Guess {
        names: &["timeout", "traffic"],
        in_manifest: None,
        in_script: Some("the flag --timeout, such as `--timeout 30s`"),
    },
    Guess {
        names: &["capacity", "max_queued_requests"],
        in_manifest: None,
        in_script: Some("the flag --capacity"),
    },
    Guess {
        names: &["max_request_size", "max_payload_size"],
        in_manifest: None,
        in_script: Some("the flag --max-request-size"),
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reader_answers_with_its_own_name() {
        let remedy = remedy_in_manifest("num_replicas", &["replicas"]);
        assert!(matches!(remedy, Some(Remedy::Rename("replicas"))), "{remedy:?}");
        assert_eq!(remedy_in_script("num_replicas"), Some("`num` of the stage"));
    }

    #[test]
    fn the_remedy_depends_on_the_map() {
        let key_in = |known| remedy_in_manifest("workers", known).map(Remedy::required_key);
        assert_eq!(key_in(&["stages"]), Some("stages"));
        assert_eq!(key_in(&["replicas"]), Some("replicas"));
        assert_eq!(key_in(&["repo"]), None);
    }

    #[test]
    fn remedies_name_keys_of_the_schema() {
        let schema = crate::keys::json_schema();
        for remedy in GUESSES.iter().filter_map(|guess| guess.in_manifest) {
            let property = format!("{:?}: {{", remedy.required_key());
            assert!(schema.contains(&property), "manifests lack the key of {remedy:?}");
        }
    }

    #[test]
    fn a_name_has_only_one_remedy_in_scripts() {
        for guess in GUESSES.iter().filter(|guess| guess.in_script.is_some()) {
            for name in guess.names {
                assert_eq!(remedy_in_script(name), guess.in_script, "{name}");
            }
        }
    }
}
