//! Environment variables that the agent passes on to the programs it starts.

use std::ffi::OsStr;

use mosec_os::PORTABLE_VARIABLE;
use tokio::process::Command;

/// Variables that workers receive. A name that ends with `*` stands for all names with this prefix.
/// `make reference` copies this list and its comments to the manual.
const WORKERS: &[&str] = &[
    // System
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "SHELL",
    "HOSTNAME",
    "LANG",
    "LANGUAGE",
    "LC_*",
    "TZ",
    "TZDIR",
    "TMPDIR",
    "XDG_*",
    // Python, native libraries and compilers, which `torch.compile` and Triton run
    "PYTHON*",
    "CONDA_PREFIX",
    "LD_LIBRARY_PATH",
    "LD_PRELOAD",
    "MALLOC_*",
    "CC",
    "CXX",
    "CPATH",
    "LIBRARY_PATH",
    // macOS
    "DYLD_*",
    "OBJC_*",
    "VECLIB_*",
    "MLX_*",
    "DEVELOPER_DIR",
    "SDKROOT",
    // The logger of services
    "MOSEC_LOG_LEVEL",
    "MOSEC_DEBUG",
    // GPUs and threads
    "CUDA_*",
    "CUDNN_*",
    "CUBLAS_*",
    "NVIDIA_*",
    "NCCL_*",
    "HIP_*",
    "ROCR_*",
    "HSA_*",
    "OMP_*",
    "GOMP_*",
    "KMP_*",
    "MKL_*",
    "OPENBLAS_*",
    "NUMEXPR_*",
    "NUMBA_*",
    // Frameworks
    "HF_*",
    "HUGGINGFACE_*",
    "TRANSFORMERS_*",
    "TOKENIZERS_*",
    "SENTENCE_TRANSFORMERS_*",
    "DIFFUSERS_*",
    "TORCH*",
    "PYTORCH_*",
    "TRITON_*",
    "TF_*",
    "XLA_*",
    "JAX_*",
    "ORT_*",
    "VLLM_*",
    "SGLANG_*",
    "FLASHINFER_*",
    "LLAMA_*",
    "GGML_*",
    "DO_NOT_TRACK",
    // Network
    "SSL_CERT_*",
    "REQUESTS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "all_proxy",
    "no_proxy",
];
/// Additional variables for the installation of requirements. Workers do not receive them, because they may contain
/// passwords of package indexes.
const INSTALLERS: &[&str] = &["PIP_*", "UV_*", "CONDA_*", "MAMBA_*", "CONDARC", "MAMBARC"];
/// Variable with the token to join the cluster. It is never passed on, even if a pattern matches it.
const JOIN_TOKEN: &str = "MOSEC_JOIN_TOKEN";
/// Variable with the API keys of `python server.py`. It is not passed on even if all others are.
pub const KEYS_VARIABLE: &str = "MOSEC_KEYS";
/// Variable with the job store of a gateway, which may contain a password. It is not passed on either.
const JOB_STORE: &str = "MOSEC_JOB_STORE";
/// Variable with which a gateway signs webhooks. It is not passed on either.
const WEBHOOK_SECRET: &str = "MOSEC_WEBHOOK_SECRET";

/// Environment variables that workers and the installation of requirements inherit from the agent.
#[derive(Debug, Clone)]
pub enum InheritedEnv {
    /// All variables, because the developer who starts the process also wrote the code that it runs.
    All,
    /// A fixed list of harmless variables, and those that match these patterns, such as `AWS_*`.
    Listed(Vec<String>),
}

impl InheritedEnv {
    /// Returns a command for a program that runs a service's code.
    pub fn worker(&self, program: impl AsRef<OsStr>) -> Command {
        self.command(program, &[])
    }

    /// Returns a command for a program that installs packages.
    pub(crate) fn installer(&self, program: impl AsRef<OsStr>) -> Command {
        self.command(program, INSTALLERS)
    }

    /// `additional`: patterns of variables that are passed on in addition to those of workers.
    fn command(&self, program: impl AsRef<OsStr>, additional: &[&str]) -> Command {
        let mut command = Command::new(program);
        if let Self::Listed(configured) = self {
            // `PORTABLE_VARIABLE` is only for tests, so it is not in the list that the manual shows.
            let is_inherited = |name: &OsStr| {
                name.to_str()
                    .is_some_and(|name| name == PORTABLE_VARIABLE || is_listed(name, additional, configured))
            };
            command
                .env_clear()
                .envs(std::env::vars_os().filter(|(name, _)| is_inherited(name)));
        }
        command
            .env_remove(KEYS_VARIABLE)
            .env_remove(JOB_STORE)
            .env_remove(WEBHOOK_SECRET);
        command
    }
}

/// Exceptions from [`WORKERS`]. The first would override the GPUs of each replica, and the others are secrets.
const NOT_BY_DEFAULT: [&str; 3] = ["HIP_VISIBLE_DEVICES", "LLAMA_API_KEY", "LLAMA_CLOUD_API_KEY"];

/// Returns whether a pattern matches the name of a variable. `configured`: patterns of `--worker-env`.
fn is_listed(name: &str, additional: &[&str], configured: &[String]) -> bool {
    let defaults = if NOT_BY_DEFAULT.contains(&name) {
        &[]
    } else {
        WORKERS
    };
    let mut patterns = defaults
        .iter()
        .chain(additional)
        .copied()
        .chain(configured.iter().map(String::as_str));
    name != JOIN_TOKEN
        && patterns.any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == pattern,
        })
}

/// Parses a value of `--worker-env`.
pub fn parse_pattern(text: &str) -> Result<String, String> {
    let name = text.strip_suffix('*').unwrap_or(text);
    let is_name = !name.is_empty() && !name.contains(['=', '*']) && !name.contains(char::is_whitespace);
    if !is_name {
        return Err(format!(
            "expected a variable such as AWS_REGION, or a prefix such as AWS_*, found {text:?}"
        ));
    }
    if name == JOIN_TOKEN {
        return Err(format!("{JOIN_TOKEN} is never passed to workers"));
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_reach_workers_only_on_request() {
        assert!(is_listed("LLAMA_CACHE", &[], &[]) && is_listed("HIP_PLATFORM", &[], &[]));
        for name in NOT_BY_DEFAULT {
            assert!(
                !is_listed(name, &[], &[]) && is_listed(name, &[], &[name.into()]),
                "{name}"
            );
        }
    }

    #[test]
    fn only_listed_variables_are_inherited() {
        let configured = ["AWS_REGION", "MOSEC_*"].map(str::to_owned);
        for (name, worker, installer, worker_if_configured) in [
            ("PATH", true, true, true),
            ("LC_ALL", true, true, true),
            ("HF_HOME", true, true, true),
            ("https_proxy", true, true, true),
            ("PIP_INDEX_URL", false, true, false),
            ("PATHS", false, false, false),
            ("AWS_REGION", false, false, true),
            ("AWS_SECRET_ACCESS_KEY", false, false, false),
            ("MOSEC_IDENTITY", false, false, true),
            ("MOSEC_JOIN_TOKEN", false, false, false),
        ] {
            let found = [
                is_listed(name, &[], &[]),
                is_listed(name, INSTALLERS, &[]),
                is_listed(name, &[], &configured),
            ];
            assert_eq!(found, [worker, installer, worker_if_configured], "{name}");
        }
    }

    #[test]
    fn invalid_patterns_are_rejected() {
        for valid in ["AWS_REGION", "AWS_*"] {
            assert_eq!(parse_pattern(valid), Ok(valid.to_owned()));
        }
        for invalid in ["", "*", "A=b", "A*B", "A B", "MOSEC_JOIN_TOKEN"] {
            assert!(parse_pattern(invalid).is_err(), "{invalid}");
        }
    }
}
