//! Selects the variables of a pipeline that builds of its packages get, such as `CMAKE_ARGS`. Pure.

use std::collections::BTreeMap;

use mosec_types::StageSpec;

/// Prefixes of the variables that builds do not get, because the node decides where packages come from and go to.
const NODE_PREFIXES: [&str; 6] = ["PIP_", "UV_", "XDG_", "SSL_", "PYTHON", "MOSEC_"];
/// The same for whole names.
const NODE_NAMES: [&str; 12] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "VIRTUAL_ENV",
    "LD_PRELOAD",
    "NETRC",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
];

/// Returns the variables in the `env` of all stages. They share an environment, so variables with several values are
/// left out.
pub(super) fn build_variables(stages: &[StageSpec]) -> BTreeMap<String, String> {
    let mut values = BTreeMap::new();
    for (name, value) in stages.iter().flat_map(|stage| &stage.env).flatten() {
        let only = values.entry(name).or_insert(Some(value));
        *only = only.filter(|only| *only == value);
    }
    let belongs_to_node = |name: &str| {
        let name = name.to_ascii_uppercase();
        NODE_NAMES.contains(&name.as_str()) || NODE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    };
    let values = values.into_iter().filter(|(name, _)| !belongs_to_node(name));
    values
        .filter_map(|(name, value)| Some((name.clone(), value?.clone())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_get_the_variables_with_one_value_except_for_settings_of_the_node() {
        let stage = |env: serde_json::Value| StageSpec {
            env: serde_json::from_value(env).unwrap(),
            ..StageSpec::new("a", "m", "A")
        };
        let stages = [
            stage(
                serde_json::json!([{"CMAKE_ARGS": "-DA", "RANK": "0"}, {"CMAKE_ARGS": "-DA", "RANK": "1"}]),
            ),
            stage(serde_json::json!([{"CC": "cc", "RANK": "0", "PIP_INDEX_URL": "x", "https_proxy": "x"}])),
        ];
        let expected = [("CC", "cc"), ("CMAKE_ARGS", "-DA")].map(|(name, value)| (name.into(), value.into()));
        assert_eq!(build_variables(&stages), expected.into());
    }
}
