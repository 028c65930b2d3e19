//! Creates a specification from a script or manifest and the options of the command. Needs no cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mosec_bundle::Packed;
use mosec_cli::failure::{Exit, Failure, Result};
use mosec_cli::terminal::{print_to_stderr, sanitize};
use mosec_manifest::Manifest;
use mosec_types::spec::MAX_SPEC_BYTES;
use mosec_types::{KeyPolicy, PipelineName, PipelineSpec, StageSpec, units};

use super::extension::extension_of;
use super::interpreter::{has_mosec, is_installed};
use super::routes::RouteChange;
use super::script::{self, FlagDefaults, InspectedScript, InspectedWorker, MissingPackages};
use super::starter::Starter;
use super::{bundle, conda, images, requirements};

/// Options for creating a pipeline from a file.
#[derive(Debug, clap::Args)]
pub(crate) struct SpecOptions {
    /// Name of the pipeline [default: `pipeline` of the script or manifest, or one derived from the script's path].
    #[arg(long)]
    pub(crate) name: Option<PipelineName>,
    /// Serve the only route, or /inference, at this path. Use OLD=NEW for other routes. Can be repeated.
    #[arg(long = "route", value_name = "[OLD=]PATH")]
    pub(super) routes: Vec<RouteChange>,
    /// Serve all routes only for this host name, such as app.example.com [default: `host` of each route].
    #[arg(long, value_name = "NAME")]
    route_host: Option<String>,
    /// Import all packages of the code on this host, and fail if one is missing [default: missing packages become
    /// placeholders, and the nodes check the real classes].
    #[arg(long)]
    check: bool,
    /// Python interpreter for this host and the nodes. It needs mosec-cluster [default: the
    /// interpreter in the script or manifest. If there is none, this host uses MOSEC_PYTHON or python3, and each node its own
    /// default].
    #[arg(long)]
    python: Option<String>,
    /// Directory with the script's code, which is copied to the nodes and used as working directory [default: `source`
    /// of the script, or its directory]. For a manifest, set its key `source` instead.
    #[arg(long = "source", value_name = "DIR", conflicts_with = "no_bundle")]
    source_dir: Option<PathBuf>,
    /// Packages that the nodes install: a requirements file, pyproject.toml or pyproject.toml[EXTRA] [default: `requirements` of the script
    /// or manifest].
    #[arg(long, value_name = "FILE")]
    requirements: Option<PathBuf>,
    /// Do not install requirements again only because the content of a URL or Git branch may have changed.
    #[arg(long)]
    no_reinstall: bool,
    /// Whether requests need an API key: required or none [default: `keys` of the script, or none]. For a manifest,
    /// set its key `keys` instead.
    #[arg(long, value_name = "POLICY")]
    pub(super) keys: Option<KeyPolicy>,
    /// If both revisions do not fit, stop the serving one first. Requests get 503 until the new one is ready.
    #[arg(long)]
    in_place: bool,
    /// Do not copy code to the nodes, because each node has it in the same directory.
    #[arg(long)]
    no_bundle: bool,
    /// Maximum size of the compressed code bundle. The control plane has its own limit.
    #[arg(long, default_value = "64MiB", value_name = "SIZE", value_parser = units::parse_size)]
    max_bundle_size: u64,
    /// Arguments of the script.
    #[arg(last = true, value_name = "SCRIPT ARGS")]
    arguments: Vec<String>,
}

impl SpecOptions {
    /// Packs the code of `spec` without `models`, unless `--no-bundle` is set or no stage uses it.
    pub(super) fn pack(&self, spec: &mut PipelineSpec, models: &BTreeSet<PathBuf>) -> Result<Option<Packed>> {
        if images::has_only_images(spec) {
            images::ignore_source(spec);
            return Ok(None);
        }
        if self.no_bundle {
            return Ok(None);
        }
        bundle::pack(spec, models, self.max_bundle_size).map(Some)
    }

    /// Sets the packages that the nodes install. `file`: the requirements that the script or manifest names.
    /// An error has the key and its problem.
    fn resolve_requirements(
        &self,
        spec: &mut PipelineSpec,
        file: Option<&str>,
        python: &str,
    ) -> Result<(), (&'static str, String)> {
        if images::has_only_images(spec) {
            images::ignore_packages(spec, file.is_some() || self.requirements.is_some());
            return Ok(());
        }
        let of_conda = &conda::resolve(spec).map_err(|problem| ("conda", problem))?;
        if let Some(lock) = spec
            .source
            .conda_file()
            .filter(|lock| lock.starts_with('/') && !self.no_bundle)
        {
            return Err((
                "conda",
                format!("the nodes do not get {lock}: move it into the source directory"),
            ));
        }
        let flag = self.requirements.as_deref();
        requirements::resolve(
            spec,
            file,
            requirements::Options {
                flag,
                python,
                is_bundle: !self.no_bundle,
                reinstalls: !self.no_reinstall,
                of_conda,
            },
        )
        .map_err(|problem| ("requirements", problem))
    }

    /// Returns the interpreter for this host.
    pub(super) fn local_python(&self, spec: &PipelineSpec) -> String {
        // The interpreter that a script names may exist only on the nodes.
        let is_usable = |python: &&String| match spec.has_workers() {
            true => spec.source.main.is_none() || is_installed(python),
            false => has_mosec(python),
        };
        let chosen = self
            .python
            .as_ref()
            .or(spec.source.python.as_ref().filter(is_usable));
        chosen.cloned().unwrap_or_else(default_python)
    }

    fn missing_packages(&self) -> MissingPackages {
        if self.check {
            MissingPackages::Fail
        } else {
            MissingPackages::Replace
        }
    }
}

/// File names to look for in a directory, in order of preference.
const DEFAULT_FILES: [&str; 3] = ["pipeline.yaml", "pipeline.yml", "server.py"];

/// Returns `path`, unless it is a directory. For a directory, returns the manifest or script in it.
pub(super) fn resolve_file(path: &Path) -> Result<PathBuf> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    let mut files = DEFAULT_FILES.iter().map(|name| path.join(name));
    files.find(|file| file.is_file()).ok_or_else(|| {
        let (dir, names) = (path.display(), DEFAULT_FILES.join(", "));
        Failure::usage(format!("the directory {dir} contains none of {names}"))
    })
}

/// Reads a script, a manifest or a directory with one of them, and inspects its Python code.
pub(crate) fn load_spec(path: &Path, args: &SpecOptions) -> Result<PipelineSpec> {
    Ok(load_with_defaults(path, args)?.0)
}

/// Like [`load_spec`], but also returns the settings that a script has instead of flags.
pub(super) fn load_with_defaults(path: &Path, args: &SpecOptions) -> Result<(PipelineSpec, FlagDefaults)> {
    let file = &resolve_file(path).map_err(|failure| explain(failure, path))?;
    if let Some(starter) = Starter::find(file).filter(Starter::starts_itself) {
        return Err(starter.into_failure(file, Exit::Failed));
    }
    load_file(file, args).map_err(|failure| explain(failure, file))
}

/// Replaces an error by a manifest to begin with, if `path` was written for another server.
fn explain(failure: Failure, path: &Path) -> Failure {
    match Starter::find(path) {
        Some(starter) => starter.into_failure(path, failure.exit),
        None => failure,
    }
}

fn load_file(file: &Path, args: &SpecOptions) -> Result<(PipelineSpec, FlagDefaults)> {
    let (mut spec, defaults) = match extension_of(file).as_str() {
        "py" => from_script(file, args)?,
        "yaml" | "yml" if args.source_dir.is_some() => {
            return Err(Failure::usage(
                "--source is only for scripts: set the key `source` in the manifest",
            ));
        }
        "yaml" | "yml" if args.keys.is_some() => {
            return Err(Failure::usage(
                "--keys is only for scripts: set the key `keys` in the manifest",
            ));
        }
        "yaml" | "yml" if !args.arguments.is_empty() => {
            return Err(Failure::usage(
                "arguments after -- are only for scripts: remove them",
            ));
        }
        "yaml" | "yml" => (from_manifest(file, args)?, FlagDefaults::default()),
        _ => {
            let file = file.display();
            return Err(Failure::usage(format!(
                "expected a .py script or a .yaml manifest, found {file}"
            )));
        }
    };
    apply_flags(&mut spec, args)?;
    conda::report_missing_parser(&spec);
    Ok((spec, defaults))
}

/// Like [`load_spec`] for a script, but leaves the requirements as the user has written them.
pub(crate) fn describe_script(file: &Path, args: &SpecOptions) -> Result<InspectedScript> {
    let mut found = read_script(file, args)?;
    let dir = Path::new(&found.spec.source.dir);
    let file = args
        .requirements
        .clone()
        .or(found.requirements_file.map(PathBuf::from));
    found.requirements_file = file.map(|file| requirements::below(dir, &file).to_string_lossy().into_owned());
    conda::shorten_path(&mut found.spec.source);
    apply_flags(&mut found.spec, args)?;
    Ok(found)
}

/// Lets the flags override the settings of the file, and checks the result.
fn apply_flags(spec: &mut PipelineSpec, args: &SpecOptions) -> Result {
    if let Some(name) = &args.name {
        spec.name = name.clone();
    }
    if let Some(keys) = args.keys {
        spec.keys = keys;
    }
    spec.rollout.in_place |= args.in_place;
    if let Some(python) = &args.python {
        spec.source.python = Some(script::absolute_interpreter(python)?);
    }
    if let Some(name) = &args.route_host {
        for route in &mut spec.routes {
            route.host = Some(mosec_types::spec::normalize_host(name).into());
        }
    }
    for change in &args.routes {
        change.apply(spec)?;
    }
    spec.validate_for_cluster().context("the pipeline is not valid")?;
    for route in spec
        .job_routes()
        .filter(|it| spec.stage_timeouts(it) > spec.drain_time())
    {
        print_to_stderr(&format!(
            "warning: a job of route {} may take {:?}, but updates interrupt it after {:?}: raise or remove `drain_timeout`\n",
            route.path,
            spec.stage_timeouts(route),
            spec.drain_time()
        ));
    }
    for stage in spec.stages.iter().filter(|it| it.sessions().is_some()) {
        let words = Vec::from_iter(stage.engine.iter().flat_map(|it| it.command.split([' ', '='])));
        if words
            .windows(2)
            .any(|pair| pair[0] == "--workers" && pair[1] != "1")
        {
            print_to_stderr(&format!(
                "warning: stage {}: `sessions` cannot choose among the processes of --workers: use `replicas`\n",
                stage.name
            ));
        }
    }
    for route in spec.routes.iter().filter(|it| it.path.ends_with("/*")) {
        print_to_stderr(&format!(
            "warning: route {}: `*` is no wildcard: remove it, because an engine gets all paths below its route\n",
            route.path
        ));
    }
    for text in spec.describe_raised_timeouts() {
        print_to_stderr(&format!("note: {text}\n"));
    }
    for text in spec
        .describe_narrow_callers()
        .chain(spec.describe_unused_queue_timeouts())
    {
        print_to_stderr(&format!("warning: {text}\n"));
    }
    for stage in spec.stages_with_unused_timeout() {
        print_to_stderr(&format!(
            "warning: stage {}: timeout {:?} has no effect, because requests of the pipeline end after {:?}: raise the \
             pipeline's timeout\n",
            stage.name, stage.timeout, spec.timeout
        ));
    }
    Ok(())
}

fn from_script(file: &Path, args: &SpecOptions) -> Result<(PipelineSpec, FlagDefaults)> {
    let mut found = read_script(file, args)?;
    let python = args.local_python(&found.spec);
    args.resolve_requirements(&mut found.spec, found.requirements_file.as_deref(), &python)
        .map_err(|(key, problem)| anyhow::anyhow!("{}: {key}: {problem}", file.display()))?;
    Ok((found.spec, found.defaults))
}

/// Runs a script. If it names another interpreter or source directory, runs it again with these.
fn read_script(file: &Path, args: &SpecOptions) -> Result<InspectedScript> {
    let python = args.python.clone().unwrap_or_else(default_python);
    let mut found = run_script(file, &python, args.source_dir.as_deref(), args)?;
    let chosen_python = args.local_python(&found.spec);
    let chosen_dir = args.source_dir.clone().or(found.defaults.source.take());
    if chosen_python != python || chosen_dir != args.source_dir {
        found = run_script(file, &chosen_python, chosen_dir.as_deref(), args)?;
    }
    let derived = script::derive_pipeline_name(&std::path::absolute(file)?);
    let name = args.name.clone().or(found.defaults.pipeline.clone()).or(derived);
    found.spec.name = name.ok_or_else(|| {
        Failure::usage(format!("cannot derive a pipeline name from {}", file.display()))
            .hint("choose a name with --name")
    })?;
    Ok(found)
}

fn run_script(
    file: &Path,
    python: &str,
    source: Option<&Path>,
    args: &SpecOptions,
) -> Result<InspectedScript> {
    let missing = args.missing_packages();
    let mut found = if args.no_bundle && source.is_none() {
        script::inspect_script(python, file, &args.arguments, None, missing)?
    } else {
        // Run the script in the bundle's directory, as on the nodes.
        let (dir, script) = bundle::locate_script(file, source)?;
        let python = script::absolute_interpreter(python)?;
        script::inspect_script(&python, &script, &args.arguments, Some(&dir), missing)?
    };
    // Nodes may have their interpreter at another path than this host.
    found.spec.source.python.clone_from(&found.defaults.python);
    Ok(found)
}

fn from_manifest(path: &Path, args: &SpecOptions) -> Result<PipelineSpec> {
    let text = mosec_files::text::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let absolute = std::path::absolute(path)?;
    let manifest_dir = absolute.parent().unwrap_or(Path::new("/"));
    let manifest = Manifest::parse(&text, &path.to_string_lossy(), manifest_dir)?;
    for warning in &manifest.warnings {
        print_to_stderr(&format!("warning: {}\n", sanitize(warning)));
    }
    let python = args.local_python(&manifest.spec);
    let dir = Path::new(&manifest.spec.source.dir);
    let (stages, missing) = (manifest.worker_stages(), args.missing_packages());
    let mut spec = manifest.spec.clone();
    let workers = match &manifest.spec.source.main {
        Some(main) if !is_available(dir, main, args) => {
            let problem = format!(
                "expected a file in {}, found {main:?}: set `source` to the directory of the code",
                dir.display()
            );
            return Err(manifest.key_errors([("script".to_owned(), problem)]).into());
        }
        _ => script::inspect_workers(&python, &mut spec, &stages, missing)?,
    };
    let mut problems = Vec::new();
    if let Err((key, problem)) =
        args.resolve_requirements(&mut spec, manifest.requirements_file.as_deref(), &python)
    {
        problems.push((key.to_owned(), problem));
    }
    let stages = spec.stages.iter_mut().enumerate();
    let stages = stages.filter(|(_, stage)| stage.engine.is_none());
    let mut working_routes = Vec::from_iter(&spec.routes);
    for ((index, stage), worker) in stages.zip(workers) {
        if let Some(problem) = &worker.call_error {
            working_routes.retain(|route| {
                let used = manifest.spec.with_callees(&route.stages);
                used.iter().all(|used| usize::from(used.0) != index)
            });
            if working_routes.is_empty() {
                problems.push((format!("stages[{index}].worker"), problem.clone()));
            } else {
                print_to_stderr(&format!("warning: {}\n", sanitize(problem)));
            }
        }
        let mut first_stages = spec.routes.iter().filter_map(|route| route.stages.first());
        let warning = match stage.max_batch_size {
            2.. => &worker.warning_if_batched,
            _ if first_stages.any(|first| usize::from(first.0) == index) => &worker.warning_if_single,
            _ => &None,
        };
        if let Some(warning) = warning {
            print_to_stderr(&format!("warning: {}\n", sanitize(warning)));
        }
        if let Err((key, problem)) = apply_worker(stage, worker) {
            problems.push((format!("stages[{index}].{key}"), problem));
        }
    }
    // Only its class shows whether a stage can be called, or can run jobs.
    let invalid = spec.problems_for_cluster().into_iter();
    problems.extend(
        invalid
            .filter(|it| it.path.ends_with(".calls") || it.path.ends_with(".jobs"))
            .map(|it| (it.path, it.problem)),
    );
    if !problems.is_empty() {
        return Err(manifest.key_errors(problems).into());
    }
    spec.timeout = manifest.request_timeout(&spec);
    omit_large_document(&mut spec);
    Ok(spec)
}

/// Keeps the types of a manifest without a script from making its pipeline too large.
fn omit_large_document(spec: &mut PipelineSpec) {
    /// Room for what a deployment adds later, such as the digests of code and model files.
    const RESERVE_BYTES: usize = 8000;
    let bytes = serde_json::to_vec(spec).map_or(0, |json| json.len());
    if spec.source.main.is_none() && bytes + RESERVE_BYTES > MAX_SPEC_BYTES && spec.openapi.take().is_some() {
        print_to_stderr(&format!(
            "warning: the OpenAPI document describes no types, because the pipeline would take {bytes} of at most \
             {MAX_SPEC_BYTES} bytes: shorten the docstrings and types of the workers\n"
        ));
    }
}

/// Returns whether the nodes will find a script. `dir`: the source directory.
fn is_available(dir: &Path, script: &str, args: &SpecOptions) -> bool {
    let is_inside = !script.starts_with('/') && script.split('/').all(|part| part != "..");
    dir.join(script).is_file() && (is_inside || args.no_bundle)
}

/// Sets the properties of a stage that depend on its worker class, by the same rules as `append_worker`.
///
/// # Errors
///
/// Returns the key of the stage that does not suit the class, and the problem.
fn apply_worker(stage: &mut StageSpec, mut worker: InspectedWorker) -> Result<(), (&'static str, String)> {
    if let Some(error) = worker.error {
        return Err(("worker", error.to_string()));
    }
    if let Some(problem) = worker.args_error {
        let has_only_calls = stage.args.is_none() && !stage.calls.is_empty();
        return Err((if has_only_calls { "calls" } else { "args" }, problem));
    }
    let (class, batch_size) = (&stage.class, stage.max_batch_size);
    let is_websocket = worker.mime.as_deref() == Some(StageSpec::WEBSOCKET_MIME);
    if is_websocket && !worker.is_async {
        return Err((
            "worker",
            format!("{class} is a WebSocketWorker: define its `forward` with `async def`"),
        ));
    }
    let default = if is_websocket {
        mosec_types::spec::DEFAULT_CALLER_CONCURRENCY
    } else {
        1
    };
    let concurrency = stage.max_concurrency.unwrap_or(default);
    let is_caller = !stage.calls.is_empty();
    if is_caller && (worker.steps || worker.streaming || !worker.is_async) {
        let problem =
            format!("{class} cannot call stages: inherit from Worker, and define `forward` with `async def`");
        return Err(("calls", problem));
    }
    if concurrency > 1 && (worker.steps || worker.streaming || !worker.is_async) {
        let fix = if worker.steps || worker.streaming {
            "set max_batch_size instead"
        } else {
            "define its `forward` with `async def`"
        };
        return Err((
            "max_concurrency",
            format!("expected 1 for the class {class}, found {concurrency}: {fix}"),
        ));
    }
    if worker.yields && worker.streaming {
        let problem = format!("{class} is an SSEWorker whose `forward` yields: inherit from Worker instead");
        return Err(("worker", problem));
    }
    if worker.yields && batch_size > 1 {
        let problem =
            format!("expected 1, because `forward` of {class} yields, found {batch_size}: remove it");
        return Err(("max_batch_size", problem));
    }
    stage.max_concurrency = if worker.steps {
        // Requests join the steps one by one, so they are not batched before.
        Some(std::mem::replace(&mut stage.max_batch_size, 1))
    } else {
        (worker.yields || is_caller || concurrency > 1).then_some(concurrency)
    };
    if let Some(mime) = worker.mime {
        stage.mime = mime;
    }
    stage.streaming = worker.streaming;
    stage.request_headers = worker.request_headers;
    if worker.is_async && batch_size == 1 && concurrency == 1 {
        worker.env.insert(StageSpec::ASYNC_MARK.into(), "1".into());
    }
    if !worker.env.is_empty() {
        stage.env.resize_with(stage.replicas as usize, Default::default);
        for env in &mut stage.env {
            env.extend(worker.env.clone());
        }
    }
    Ok(())
}

/// Returns `MOSEC_PYTHON`, or `python3` if it is not set. The launcher in the Python wheel sets it to the interpreter
/// of the installation.
pub(super) fn default_python() -> String {
    std::env::var("MOSEC_PYTHON").unwrap_or_else(|_| "python3".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_resolved_to_its_manifest_or_script() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        let error = resolve_file(path).unwrap_err().to_string();
        assert!(
            error.ends_with("contains none of pipeline.yaml, pipeline.yml, server.py"),
            "{error}"
        );
        for name in ["server.py", "pipeline.yml", "pipeline.yaml"] {
            std::fs::write(path.join(name), "").unwrap();
            assert_eq!(resolve_file(path).unwrap(), path.join(name));
        }
        assert_eq!(
            resolve_file(&path.join("server.py")).unwrap(),
            path.join("server.py")
        );
    }

    #[test]
    fn stages_of_manifests_follow_the_rules_of_scripts() {
        for (properties, max_batch_size, max_concurrency, expected) in [
            ("", 8, None, Ok((8, None))),
            ("", 1, Some(1), Ok((1, None))),
            ("is_async", 1, Some(8), Ok((1, Some(8)))),
            ("yields", 1, None, Ok((1, Some(1)))),
            ("yields is_async", 1, Some(8), Ok((1, Some(8)))),
            ("steps", 8, None, Ok((1, Some(8)))),
            ("", 1, Some(8), Err("max_concurrency")),
            ("yields", 1, Some(8), Err("max_concurrency")),
            ("steps", 1, Some(8), Err("max_concurrency")),
            ("streaming is_async", 1, Some(8), Err("max_concurrency")),
            ("yields", 8, None, Err("max_batch_size")),
            ("yields streaming", 1, None, Err("worker")),
        ] {
            let worker = properties.split_whitespace().map(|name| (name, true)).collect();
            let mut stage = StageSpec {
                max_batch_size,
                max_concurrency,
                ..StageSpec::new("a", "m", "A")
            };
            let result = apply_worker(&mut stage, serde_json::from_value(worker).unwrap());
            let limits = result.map(|()| (stage.max_batch_size, stage.max_concurrency));
            assert_eq!(limits.map_err(|(key, _)| key), expected, "{properties}");
        }
    }
}
