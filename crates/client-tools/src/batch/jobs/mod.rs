//! Sends each request as a job of its own, because the lines of a batch can neither take nor return files (ADR 84).
//!
//! The journal has a slot for each request after the written ones. A slot is submitted, gets its outcome, and leaves
//! when it is the first. Submissions have idempotency keys, so each step may be repeated.

mod request;
mod response;

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{join_all, try_join_all};

use self::request::Form;
use super::api::{Api, ApiError};
use super::bar::Bar;
use super::input::CHANGED;
use super::journal::{Journal, Slot};
use super::results::{Appender, failure};
use super::retry::Retry;
use super::settings::Settings;
use super::source::{Item, Items};

/// Limits for the work ahead. It fills the batches of several replicas, but the jobs of other clients wait behind it.
const AHEAD_JOBS: usize = 256;
const AHEAD_BYTES: u64 = 256 << 20;
/// Applies to files of any size, so that workers stay busy during a transfer.
const MIN_AHEAD_JOBS: u64 = 4;
/// Larger files are sent one at a time, because they could take the server's room for uploads from each other.
const MAX_PARALLEL_BYTES: u64 = 16 << 20;
/// Calls at a time.
const PARALLEL: usize = 8;
/// Calls of one kind in a step.
const STEP_JOBS: usize = 64;
/// A request fails after this many broken uploads to a server that responds otherwise. A proxy may never let it pass.
const MAX_BREAKS: u32 = 5;
const POLL_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Jobs<'a> {
    api: &'a Api,
    settings: &'a Settings,
    journal: &'a mut Journal,
    form: Form,
    items: Items<'a>,
    /// The request of each slot, and its share of [`AHEAD_BYTES`].
    ahead: VecDeque<(Item, u64)>,
    /// The broken uploads in a row, by line.
    breaks: BTreeMap<usize, u32>,
}

impl<'a> Jobs<'a> {
    pub(super) fn new(
        api: &'a Api,
        settings: &'a Settings,
        journal: &'a mut Journal,
        items: Items<'a>,
    ) -> Result<Self> {
        let (state, dir) = (&mut journal.state, settings.result_dir());
        let is_unused = !dir.exists() || dir.read_dir().is_ok_and(|mut entries| entries.next().is_none());
        ensure!(
            is_unused || state.has_started() || settings.retry_failed,
            "{} already exists: move it, or choose another name for the results",
            dir.display()
        );
        if state.jobs.run.is_empty() {
            state.jobs.run = [0, 1]
                .map(|half| format!("{:016x}", RandomState::new().hash_one(half)))
                .concat();
        }
        journal.save()?;
        Ok(Self {
            api,
            settings,
            form: Form::new(settings, &journal.state.schema)?,
            items: Box::new(items.skip(journal.state.written.lines as usize)),
            journal,
            ahead: VecDeque::new(),
            breaks: BTreeMap::new(),
        })
    }

    pub(super) async fn run(mut self, total: u64, bar: &mut Bar) -> Result<()> {
        let mut retry = Retry::default();
        loop {
            let before = self.journal.state.jobs.clone();
            let step = self.step().await;
            let state = &self.journal.state;
            bar.show(state.written.lines, state.written.failed, total);
            if state.jobs != before {
                retry.shorten();
            }
            match step {
                Err(error) => retry.wait(error, bar).await?,
                Ok(()) if self.ahead.is_empty() => {
                    ensure!(state.written.lines == total, CHANGED);
                    return Ok(());
                }
                Ok(()) if state.jobs == before => tokio::time::sleep(POLL_PAUSE).await,
                Ok(()) => retry = Retry::default(),
            }
        }
    }

    /// Results come first, because a full store accepts more jobs only after they are deleted.
    async fn step(&mut self) -> Result<()> {
        self.read_ahead()?;
        let fetched = self.fetch().await;
        self.write()?;
        fetched?;
        delete_unused(self.api, self.journal).await?;
        self.read_ahead()?;
        self.submit().await
    }

    fn read_ahead(&mut self) -> Result<()> {
        let slots = &mut self.journal.state.jobs.slots;
        let mut bytes: u64 = self.ahead.iter().map(|(_, size)| size).sum();
        while (self.ahead.len() < slots.len() || (self.ahead.len() < AHEAD_JOBS && bytes < AHEAD_BYTES))
            && let Some(item) = self.items.next().transpose()?
        {
            let size = request::size(&item).min(AHEAD_BYTES / MIN_AHEAD_JOBS);
            bytes += size;
            self.ahead.push_back((item, size));
        }
        slots.resize(self.ahead.len(), Slot::Unsent);
        Ok(())
    }

    /// Gets results until it finds an unfinished job.
    async fn fetch(&mut self) -> Result<()> {
        let (jobs, dir) = (&mut self.journal.state.jobs, &self.journal.dir);
        let sent = jobs
            .slots
            .iter()
            .enumerate()
            .filter_map(|(index, slot)| Some((index, slot.job()?)));
        let sent = Vec::from_iter(sent.take(STEP_JOBS));
        // While the first job runs, a poll is one call.
        let (first, rest) = sent.split_at(sent.len().min(1));
        for group in std::iter::once(first).chain(rest.chunks(PARALLEL)) {
            let responses = join_all(group.iter().map(|(_, id)| self.api.job_result(id, dir))).await;
            // The other results of the group are kept, because they may be large.
            let mut end = None;
            for ((index, id), response) in group.iter().zip(responses) {
                match response {
                    Err(ApiError::Rejected { status: 409, .. }) => end = end.or(Some(Ok(()))),
                    // The server keeps a result only for the `keep` of its route.
                    Err(ApiError::Rejected { status: 404, .. }) => jobs.slots[*index] = Slot::Unsent,
                    Err(error) => end = Some(Err(error.into())),
                    Ok(response) => {
                        let outcome = response::store(response, &self.ahead[*index].0, self.settings)?;
                        jobs.slots[*index] = Slot::Ended(outcome);
                        jobs.unused.push(id.clone());
                    }
                }
            }
            if let Some(end) = end {
                return end;
            }
        }
        Ok(())
    }

    /// Moves the first outcomes to the results, and saves the others before their jobs are deleted.
    fn write(&mut self) -> Result<()> {
        let jobs = &self.journal.state.jobs;
        if jobs.unused.is_empty() && !matches!(jobs.slots.front(), Some(Slot::Ended(_))) {
            return Ok(());
        }
        let (file, state) = (self.journal.results()?, &mut self.journal.state);
        let mut results = Appender::new(&file, &mut state.written);
        while let Some(Slot::Ended(outcome)) = state.jobs.slots.front()
            && let Some((item, _)) = self.ahead.pop_front()
        {
            results.add(
                item.line as u64,
                item.file.as_ref().map(|file| &*file.name),
                outcome,
            )?;
            state.jobs.slots.pop_front();
        }
        results.sync()?;
        self.journal.save()
    }

    async fn submit(&mut self) -> Result<()> {
        let slots = &self.journal.state.jobs.slots;
        let unsent = Vec::from_iter(
            (0..slots.len())
                .filter(|&index| slots[index] == Slot::Unsent)
                .take(STEP_JOBS),
        );
        let has_large = unsent
            .iter()
            .any(|&index| self.ahead[index].1 > MAX_PARALLEL_BYTES);
        for group in unsent.chunks(if has_large { 1 } else { PARALLEL }) {
            self.submit_group(group).await?;
        }
        Ok(())
    }

    /// Returns an error only if it is temporary, or also concerns other requests.
    async fn submit_group(&mut self, group: &[usize]) -> Result<()> {
        let (jobs, mut open) = (&mut self.journal.state.jobs, Vec::new());
        for &index in group {
            let item = &self.ahead[index].0;
            match self.form.encode(item, &jobs.run) {
                Ok(job) => open.push((
                    index,
                    jobs.unanswered.insert(item.line, job.clone()).is_none(),
                    job,
                )),
                Err(error) => jobs.slots[index] = Slot::Ended(failure(None, &format!("{error:#}"))),
            }
        }
        self.journal.save()?;
        let answers = join_all(open.iter().map(|(.., job)| self.api.submit_job(job))).await;
        let (jobs, mut result) = (&mut self.journal.state.jobs, Ok(()));
        for ((index, is_first, _), answer) in open.into_iter().zip(answers) {
            let item = &self.ahead[index].0;
            let is_unclear = matches!(
                answer,
                Err(ApiError::Connection { .. } | ApiError::Rejected { status: 500.., .. })
            );
            let mut breaks = self.breaks.remove(&item.line).unwrap_or_default();
            if answer
                .as_ref()
                .is_err_and(|it| it.is_temporary() && !it.is_busy())
                && self.api.check().await.is_ok()
            {
                breaks += 1;
                self.breaks.insert(item.line, breaks);
            }
            if answer.is_ok() || breaks == MAX_BREAKS || (is_first && !is_unclear) {
                jobs.unanswered.remove(&item.line);
            }
            jobs.slots[index] = match answer {
                Ok(id) => Slot::Sent(id),
                Err(error) if breaks == MAX_BREAKS => {
                    let text =
                        format!("the upload broke off {breaks} times ({error}): check the limits of proxies");
                    Slot::Ended(failure(None, &text))
                }
                Err(error @ ApiError::Unreadable(_)) => Slot::Ended(failure(None, &error.to_string())),
                Err(ApiError::Rejected {
                    status,
                    code,
                    message,
                }) if status == 413 || (code.starts_with("model_") && item.file.is_none()) => {
                    Slot::Ended(failure(Some(status), &message))
                }
                Err(error) => {
                    let name = item
                        .file
                        .as_ref()
                        .map_or(format!("line {}", item.line), |it| format!("{:?}", it.name));
                    result = result.and(Err(
                        anyhow::Error::from(error).context(format!("cannot send {name}"))
                    ));
                    Slot::Unsent
                }
            };
        }
        self.journal.save().and(result)
    }
}

/// Cancels and deletes the jobs of an interrupted command. May be repeated after an error.
pub(super) async fn withdraw(api: &Api, journal: &mut Journal, bar: &mut Bar) -> Result<()> {
    let jobs = &mut journal.state.jobs;
    jobs.unused.extend(jobs.slots.iter().rev().filter_map(Slot::job));
    delete_unused(api, journal).await?;
    journal.state.jobs.slots.clear();
    // Only the same submission reveals the ID of its job.
    while let Some(entry) = journal.state.jobs.unanswered.last_entry() {
        bar.note("repeating an interrupted upload to find its job");
        match api.submit_job(entry.get()).await {
            Ok(id) => api.delete_job(&id).await?,
            Err(error) if error.is_busy() => return Err(error.into()),
            Err(error) => bar.note(&format!("warning: its job may still run: {error}")),
        }
        entry.remove();
    }
    Ok(())
}

async fn delete_unused(api: &Api, journal: &mut Journal) -> Result<()> {
    for group in journal.state.jobs.unused.chunks(PARALLEL) {
        try_join_all(group.iter().map(|id| api.delete_job(id))).await?;
    }
    journal.state.jobs.unused.clear();
    Ok(())
}
