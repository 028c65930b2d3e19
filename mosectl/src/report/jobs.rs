//! The results of `mosectl jobs`.

use mosec_cli::format;
use mosec_cli::format::{dash, format_size, format_time, new_table, summarize_error};
use mosec_jobs::Status;
use mosec_jobs::operate::{Action, Answer, ErrorGroup, IdKind, ListedItem};
use serde::Serialize;

#[derive(Default, Serialize)]
pub(crate) struct List {
    pub(crate) items: Vec<ListedItem>,
    pub(crate) has_more: bool,
    pub(crate) bytes: Option<u64>,
    pub(crate) max_bytes: Option<u64>,
}

impl List {
    pub(crate) fn render(&self) -> String {
        let mut table = new_table(&["ID", "STATE", "PIPELINE", "ROUTE", "CREATED", "SIZE", "DETAIL"]);
        for item in &self.items {
            let detail = item
                .error
                .clone()
                .or_else(|| progress(item))
                .or_else(|| item.name.clone());
            let cells = common_facts(item)
                .map(|(_, value)| value)
                .into_iter()
                .chain([detail.as_deref().map(summarize_error)]);
            table.add_row(cells.map(|cell| cell.unwrap_or_else(dash)));
        }
        let mut text = match self.items.is_empty() {
            true => "found no jobs, batches or files\n".to_owned(),
            false => table.trim_fmt() + "\n",
        };
        if self.has_more {
            text += "older work is left out: raise --limit, or add --older-than\n";
        }
        if let Some(bytes) = self.bytes {
            let limit = self.max_bytes.map(|max| format!(" of {}", format_size(max)));
            text += &format!(
                "the store holds {}{}\n",
                format_size(bytes),
                limit.unwrap_or_default()
            );
        }
        text
    }
}

#[derive(Serialize)]
pub(crate) struct Details {
    #[serde(flatten)]
    pub(crate) item: ListedItem,
    /// Those of the lines of a batch.
    pub(crate) errors: Vec<ErrorGroup>,
}

impl Details {
    pub(crate) fn render(&self) -> String {
        let item = &self.item;
        let facts = common_facts(item).into_iter().chain([
            ("name", item.name.clone()),
            ("started", item.started_unix_ms.map(time)),
            ("finished", item.finished_unix_ms.map(time)),
            ("expires", Some(time(item.expires_unix_ms))),
            ("attempt", item.attempt.map(|attempt| attempt.to_string())),
            ("progress", progress(item)),
            ("request_id", item.request_id.clone()),
            ("error", item.error.clone()),
        ]);
        let text =
            String::from_iter(facts.filter_map(|(name, value)| Some(format!("{name:12}{}\n", value?))));
        match self.errors.is_empty() {
            true => text,
            false => format!("{text}\n{}", error_table(&self.errors)),
        }
    }
}

#[derive(Default, Serialize)]
pub(crate) struct Errors {
    pub(crate) errors: Vec<ErrorGroup>,
    pub(crate) has_more: bool,
    /// The jobs and lines that have failed and will run again. Only a cluster knows them.
    pub(crate) repeating: Option<u64>,
}

impl Errors {
    pub(crate) fn render(&self) -> String {
        let text = match self.has_more {
            true => error_table(&self.errors) + "older failures are not counted: raise --limit\n",
            false if self.errors.is_empty() => "found no failed jobs or lines\n".into(),
            false => error_table(&self.errors),
        };
        match self.repeating {
            Some(0) => text,
            Some(count) => format!(
                "{text}not counted: {} that failed and will run again; see `mosectl logs`\n",
                format::count(count, "job")
            ),
            None => text + "errors of jobs that will run again are only in the workers' logs\n",
        }
    }
}

#[derive(Default, Serialize)]
pub(crate) struct Changes {
    jobs: u64,
    batches: u64,
    files: u64,
    new_batches: Vec<String>,
    pub(crate) skipped: Vec<Skipped>,
}

#[derive(Serialize)]
pub(crate) struct Skipped {
    reason: String,
    count: u64,
}

impl Changes {
    pub(crate) fn add(&mut self, kind: IdKind, answer: Answer) {
        match kind {
            IdKind::Job => self.jobs += answer.changed,
            IdKind::Batch => self.batches += answer.changed,
            IdKind::File => self.files += answer.changed,
        }
        self.new_batches.extend(answer.new_batches);
        for (reason, count) in answer.skipped {
            match self.skipped.iter_mut().find(|known| known.reason == reason) {
                Some(known) => known.count += count,
                None => self.skipped.push(Skipped { reason, count }),
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.jobs + self.batches + self.files == 0
    }

    /// Returns lines without the last line break.
    pub(crate) fn render(&self, action: Action) -> String {
        let verb = match action {
            Action::Cancel => "cancelled",
            Action::Retry => "retried",
            _ => "deleted",
        };
        let counts = [(self.jobs, "job"), (self.batches, "batch"), (self.files, "file")];
        let counts = Vec::from_iter(
            counts
                .iter()
                .filter(|it| it.0 > 0)
                .map(|&(count, noun)| format::count(count, noun)),
        );
        let mut text = format!(
            "{verb} {}",
            if self.is_empty() {
                "nothing".into()
            } else {
                counts.join(", ")
            }
        );
        text.extend(
            self.new_batches
                .iter()
                .map(|id| format!("\nfailed lines run again as {id}")),
        );
        text.extend(
            self.skipped
                .iter()
                .map(|it| format!("\nskipped {}: {}", it.count, it.reason)),
        );
        text
    }
}

fn common_facts(item: &ListedItem) -> [(&'static str, Option<String>); 6] {
    let pipelines = Vec::from_iter(item.pipelines.iter().map(|name| name.as_str())).join(",");
    [
        ("id", Some(item.id.clone())),
        ("state", item.state.map(|state| state.as_str().into())),
        ("pipeline", (!pipelines.is_empty()).then_some(pipelines)),
        ("route", item.route.clone()),
        ("created", Some(time(item.created_unix_ms))),
        ("size", Some(format_size(item.bytes))),
    ]
}

fn progress(item: &ListedItem) -> Option<String> {
    let rest = if item.state == Some(Status::Cancelled) {
        "failed or cancelled"
    } else {
        "failed"
    };
    let lines = item.lines.map(|it| {
        format!(
            "{} of {} succeeded, {} {rest}",
            it.succeeded,
            format::count(it.total, "line"),
            it.failed
        )
    });
    lines.or(item.progress.map(|share| format!("{:.0}%", share * 100.0)))
}

fn error_table(groups: &[ErrorGroup]) -> String {
    let mut table = new_table(&["FAILED", "EXAMPLE", "ERROR"]);
    for group in groups {
        let count = format::count(
            group.count,
            if group.kind == IdKind::Job { "job" } else { "line" },
        );
        table.add_row([&count, &group.example, &group.error]);
    }
    table.trim_fmt() + "\n"
}

fn time(unix_ms: i64) -> String {
    format_time(unix_ms.unsigned_abs())
}
