//! `mosectl batch`. It is an ordinary HTTP client, and needs no identity.
//!
//! `source` reads the requests, with the types of the route's `schema`. `input` checks them and divides them into parts,
//! and `transfer` runs a few parts at a time as batches of the `api`. Requests that take or return files run as single
//! `jobs` instead. `results` appends the outcomes to the `journal`, from which `output` finally creates the user's file.

mod api;
mod bar;
mod body;
mod input;
mod jobs;
mod journal;
mod output;
mod results;
mod retry;
mod schema;
mod settings;
mod source;
mod transfer;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use mosec_cli::failure::{Exit, Failure, Result};
use mosec_cli::format::count;
use mosec_cli::options::Output;
use mosec_cli::terminal::sanitize;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize as _;
use serde_json::json;

pub use self::api::Api;
use self::api::ApiError;
use self::bar::Bar;
use self::input::{CHANGED, Input};
use self::jobs::Jobs;
use self::journal::{Journal, State, Written};
use self::output::Destination;
use self::retry::Retry;
use self::schema::Schema;
use self::settings::Format;
pub use self::settings::Settings;
use self::source::Source;
use self::transfer::Transfer;

const OPENAPI: &str = "/openapi/metadata.json";
/// Lists the models of each path, or describes the routes of one.
const MODELS: &str = "/openapi/playground/models.json";

pub async fn run(api: &Api, settings: &Settings, format: Output) -> Result {
    let (mut bar, mut notes) = (Bar::new(), Vec::new());
    let mut journal = begin(api, settings, &mut bar).await?;
    let unreadable = || format!("cannot read {}", settings.input.display());
    let source = open_source(settings, &mut journal, &mut notes).with_context(unreadable)?;
    let mut destination = Destination::new(settings, &source, &mut notes);
    destination.check_previous(&mut notes).with_context(unreadable)?;
    let input = Input::check(|| destination.missing()).with_context(|| match settings.retry_failed {
        true => format!(
            "cannot match {} with {}",
            settings.input.display(),
            settings.results.display()
        ),
        false => unreadable(),
    })?;
    if input.requests == 0 && !settings.retry_failed {
        return Err(
            anyhow!("it is empty: write the JSON body of a request on each line")
                .context(unreadable())
                .into(),
        );
    }
    check_unchanged(&journal.state, &input, &settings.input)?;
    bar.unit = source.unit();
    notes.push(match journal.state.has_started() {
        true => format!("continuing from {}", journal.dir.display()),
        false => format!(
            "sending {}; after an interruption, the same command continues",
            count(input.requests, bar.unit)
        ),
    });
    notes.iter().for_each(|note| bar.note(note));
    if matches!(source, Source::Directory(_))
        || settings.result_files.is_some()
        || journal.state.schema.returns_files
    {
        check_route(api).await?;
        journal.state.jobs.hashes = input.hashes;
        // Unlike a part, a job has no hash that would show a change.
        let items = input.items.map(|item| match source.has_changed() {
            true => Err(std::io::Error::other(CHANGED).into()),
            false => item,
        });
        Jobs::new(api, settings, &mut journal, Box::new(items))?
            .run(input.requests, &mut bar)
            .await?;
    } else {
        Transfer::new(api, &mut journal, input, &mut bar).run().await?;
    }
    let written = destination.publish(&mut journal)?;
    report(
        written,
        &settings.results,
        &destination.locate_errors(),
        bar,
        format,
    )
}

pub async fn cancel(api: &Api, output: &Path, format: Output) -> Result {
    let mut journal = open_journal(api, output)?;
    if !journal.state.has_started() {
        return Err(anyhow!(
            "there is nothing to cancel: no interrupted command has the output {}",
            output.display()
        )
        .into());
    }
    check_server(api).await?;
    let (mut retry, mut bar) = (Retry::default(), Bar::new());
    while let Err(error) = transfer::withdraw(api, &mut journal)
        .await
        .and(jobs::withdraw(api, &mut journal, &mut bar).await)
    {
        retry.wait(error, &mut bar).await?;
    }
    drop(bar);
    journal.state = State::default();
    format.print(
        &json!({"cancelled": true}),
        &format!("cancelled the work for {}\n", sanitize(&output.to_string_lossy())),
    )
}

/// Checks the output and the server, and returns a new journal or that of the same command.
async fn begin(api: &Api, settings: &Settings, bar: &mut Bar) -> Result<Journal> {
    let output = &settings.results;
    if !settings.retry_failed {
        journal::ensure_absent(output)?;
    } else if !output.is_file() {
        return Err(anyhow!(
            "{} does not exist: first run the command without --retry-failed",
            output.display()
        )
        .into());
    }
    let mut journal = open_journal(api, output)?;
    let previous = std::mem::replace(&mut journal.state.arguments, settings.to_repeat());
    if journal.state.has_started() && previous != journal.state.arguments {
        let problem = anyhow!(
            "the interrupted command had the arguments {previous:?}, but this one has {:?}",
            journal.state.arguments
        );
        return Err(Failure::from(problem)
            .hint("repeat it to continue. To start again, first run the command with --cancel"));
    }
    check_server(api).await?;
    if !journal.state.has_started() {
        journal.state.jobs.hashes.clear();
        journal.state.schema = fetch_schema(api, settings, bar).await?;
    }
    Ok(journal)
}

async fn fetch_schema(api: &Api, settings: &Settings, bar: &mut Bar) -> Result<Schema> {
    let format = settings.input_format();
    let is_needed = settings.input.is_dir() || matches!(format, Some(Format::Csv | Format::Tsv));
    let mut retry = Retry::default();
    loop {
        match describe_route(api, settings, is_needed).await {
            Ok(schema) => return Ok(schema),
            Err(_) if !is_needed => break,
            Err(error) if error.is_temporary() => retry.wait(error.into(), bar).await?,
            Err(error) => {
                bar.note(&format!(
                    "warning: cannot get the types of the route from {OPENAPI}: {error}"
                ));
                break;
            }
        }
    }
    Ok(Schema::default())
}

/// `needs_all`: whether it also fetches the models that the command does not name.
async fn describe_route(api: &Api, settings: &Settings, needs_all: bool) -> Result<Schema, ApiError> {
    // A gateway that has just started describes no routes, and also fails the check.
    api.check().await?;
    let (path, document) = (api.url.path(), api.page(OPENAPI).await?);
    let models = match api.page(MODELS).await {
        Err(error) if error.is_temporary() => return Err(error),
        page => page.unwrap_or_default(),
    };
    let mut names = Vec::<String>::deserialize(&models[path]).unwrap_or_default();
    let only = match &names[..] {
        [] => return Ok(Schema::of_route(&document, path)),
        [name] => Some(name.clone()),
        _ => None,
    };
    let mut query = api.url.query().unwrap_or_default().split('&');
    let in_url = query.find_map(|it| it.strip_prefix("model="));
    let in_url = in_url.map(|name| percent_decode_str(name).decode_utf8_lossy().into_owned());
    let in_flag = settings.fields.iter().find(|(name, _)| name == "model");
    let chosen = in_flag.map(|it| it.1.clone()).or(in_url).or(only.clone());
    names.retain(|name| (needs_all && in_flag.is_none()) || chosen.as_ref() == Some(name));
    let mut by_model = BTreeMap::new();
    for name in names {
        let page = format!("{MODELS}?model={}", utf8_percent_encode(&name, NON_ALPHANUMERIC));
        let own = &api.page(&page).await?[path];
        // Gateways of 0.3.0 send the list again. Their document describes only one of the models.
        let is_old = own.is_array() && only.is_some();
        by_model.insert(name, Schema::of_route(if is_old { &document } else { own }, path));
    }
    Ok(Schema::of_models(by_model, chosen.as_deref()))
}

fn open_source(
    settings: &Settings,
    journal: &mut Journal,
    notes: &mut Vec<String>,
) -> anyhow::Result<Source> {
    let state = &mut journal.state;
    if settings.input.is_dir() {
        return Source::of_directory(
            settings,
            &journal.dir.join(journal::FILES),
            state.has_started(),
            notes,
        );
    }
    // 0.3.0 has read files of any name as JSON lines.
    let begun_as = (state.has_started() && !state.is_table).then_some(Format::Jsonl);
    let source = Source::of_file(settings, settings.from.or(begun_as), &state.schema, notes)?;
    state.is_table = matches!(source, Source::Table(_));
    Ok(source)
}

fn check_unchanged(state: &State, input: &Input<'_>, path: &Path) -> Result {
    let sent = state
        .parts
        .iter()
        .map(|part| &part.hash)
        .chain(&state.jobs.hashes);
    if input.hashes.starts_with(&Vec::from_iter(sent.cloned())) {
        return Ok(());
    }
    let problem = anyhow!("{} has changed since the command was interrupted", path.display());
    Err(Failure::from(problem)
        .hint("restore it to continue. To start again, first run the command with --cancel"))
}

fn open_journal(api: &Api, output: &Path) -> Result<Journal> {
    let mut journal = Journal::open(output)?;
    let previous = std::mem::replace(&mut journal.state.url, api.url.to_string());
    if journal.state.has_started() && previous != journal.state.url {
        let problem = anyhow!(
            "{} has the progress of a command for {previous}",
            journal.dir.display()
        );
        return Err(Failure::from(problem)
            .hint("use that URL to continue or to --cancel, or choose another name for the output"));
    }
    Ok(journal)
}

/// Finds a wrong address or key before the first upload. From then on, the command waits for a server that is down.
async fn check_server(api: &Api) -> Result {
    let Err(error) = api.check().await else {
        return Ok(());
    };
    let (exit, hint) = match error {
        ApiError::Connection { .. } => (
            Exit::Unreachable,
            "check that the service is running, and the scheme and port of the URL",
        ),
        _ if error.is_temporary() => return Ok(()),
        ApiError::Rejected {
            status: 401 | 403, ..
        } => (
            Exit::Failed,
            "send a valid key with -H \"Authorization: Bearer KEY\"",
        ),
        _ => (
            Exit::Failed,
            "the server has no /v1/batches: give the route `jobs=True` in its script, or `jobs: true` in its manifest",
        ),
    };
    Err(Failure::new(exit, error).hint(hint))
}

/// Finds a route without `jobs`, which would run a submission directly. The server checks an endpoint before its file.
async fn check_route(api: &Api) -> Result {
    match api.create("none").await {
        Err(ApiError::Rejected {
            status: 400, message, ..
        }) => Err(anyhow!(message).into()),
        _ => Ok(()),
    }
}

fn report(written: Written, output: &Path, errors_at: &str, mut bar: Bar, format: Output) -> Result {
    let (total, output) = (
        count(written.lines, bar.unit),
        sanitize(&output.to_string_lossy()),
    );
    for (warning, (results, first)) in &written.warnings {
        bar.note(&format!(
            "warning: {results} of {total}, first {first}: {warning}"
        ));
    }
    if let Some((place, id)) = &written.first_server_error {
        bar.note(&format!("to find the cause for {place}, run `mosectl logs --request {id}`, or search the log of a script for this ID"));
    }
    let summary = match bar.unit {
        "file" => format!("wrote the results of {total} to {output}\n"),
        _ => format!("wrote {total} to {output}\n"),
    };
    drop(bar);
    format.print(
        &json!({"lines": written.lines, "failed": written.failed}),
        &summary,
    )?;
    let Some(first) = written.first_failure else {
        return Ok(());
    };
    let for_files = if first.contains("binary_response") {
        " --result-files DIR"
    } else {
        ""
    };
    let problem = anyhow!("{} of {total} failed, first {first}", written.failed);
    Err(Failure::new(Exit::FailedLines, problem).hint(format!(
        "{errors_at}. To run them again, add --retry-failed{for_files}"
    )))
}
