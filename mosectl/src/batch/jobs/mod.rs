//! Sends each request as a job of its own, because the lines of a batch can neither take nor return files (ADR 84).
//!
//! The journal has a slot for each request after the written ones. A slot is submitted, gets its outcome, and leaves
//! when it is the first. Submissions have idempotency keys, so each step may be repeated.

mod request;
mod response;

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{join_all, try_join_all};

use self::request::Form;
use super::api::{Api, ApiError};
use super::bar::Bar;
use super::input::{CHANGED, hash};
use super::journal::{Journal, Slot};
use super::results::{Appender, failure};
use super::retry::Retry;
use super::settings::Settings;
use super::source::{Item, Items};

/// Limits for the work ahead. It fills the batches of several replicas, but the jobs of other clients wait behind it.
const AHEAD_JOBS: usize = 256;
const AHEAD_BYTES: u64 = 256 << 20;
/// Calls at a time, each of which has a file in memory.
const PARALLEL: usize = 8;
/// Calls of one kind in a step.
const STEP_JOBS: usize = 64;
const POLL_PAUSE: Duration = Duration::from_millis(100);
/// Servers read the rest of a smaller request that they reject. For a larger one, they may close the connection.
const LARGE_BYTES: usize = 1 << 20;
const LARGE_ATTEMPTS: u32 = 3;
const LARGE_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct Jobs<'a> {
    api: &'a Api,
    settings: &'a Settings,
    journal: &'a mut Journal,
    form: Form,
    items: Items<'a>,
    /// The request of each slot, and its size.
    ahead: VecDeque<(Item, u64)>,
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
            let size = request::size(&item);
            bytes += size;
            self.ahead.push_back((item, size));
        }
        slots.resize(self.ahead.len(), Slot::Unsent);
        Ok(())
    }

    /// Gets results until it finds an unfinished job.
    async fn fetch(&mut self) -> Result<()> {
        let jobs = &mut self.journal.state.jobs;
        let sent = jobs
            .slots
            .iter()
            .enumerate()
            .filter_map(|(index, slot)| Some((index, slot.job()?)));
        let sent = Vec::from_iter(sent.take(STEP_JOBS));
        // While the first job runs, a poll is one call.
        let (first, rest) = sent.split_at(sent.len().min(1));
        for group in std::iter::once(first).chain(rest.chunks(PARALLEL)) {
            let responses = join_all(group.iter().map(|(_, id)| self.api.job_result(id))).await;
            for ((index, id), response) in group.iter().zip(responses) {
                jobs.slots[*index] = match response {
                    Err(ApiError::Rejected { status: 409, .. }) => return Ok(()),
                    // The server keeps a result only for the `keep` of its route.
                    Err(ApiError::Rejected { status: 404, .. }) => Slot::Unsent,
                    response => {
                        let outcome = response::store(&response?, &self.ahead[*index].0, self.settings)?;
                        jobs.unused.push(id.clone());
                        Slot::Ended(outcome)
                    }
                };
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
        for group in unsent.chunks(PARALLEL) {
            let mut result: Result<(), ApiError> = Ok(());
            let slots = join_all(group.iter().map(|&index| self.submit_one(&self.ahead[index].0))).await;
            for (&index, slot) in group.iter().zip(slots) {
                result = result.and(slot.map(|slot| self.journal.state.jobs.slots[index] = slot));
            }
            // `--cancel` finds only the jobs that are saved.
            self.journal.save()?;
            result?;
        }
        Ok(())
    }

    /// Returns an error only if it also concerns other requests.
    async fn submit_one(&self, item: &Item) -> Result<Slot, ApiError> {
        let run = &self.journal.state.jobs.run;
        let (mime, body) = match self.form.encode(item, run) {
            Ok(request) => request,
            Err(error) => return Ok(Slot::Ended(failure(None, &format!("{error:#}")))),
        };
        let key = format!("{run}-{}-{}", item.line, hash(&body));
        let mut cause = String::new();
        for attempt in 0..LARGE_ATTEMPTS {
            if attempt > 0 {
                tokio::time::sleep(LARGE_PAUSE * attempt).await;
            }
            match self.api.submit_job(&key, &mime, body.clone()).await {
                Err(ApiError::Connection(error)) if body.len() > LARGE_BYTES => {
                    cause = error.to_string();
                    self.api.check().await?;
                }
                Err(ApiError::Rejected {
                    status,
                    code,
                    message,
                }) if status == 413 || (code.starts_with("model_") && item.file.is_none()) => {
                    return Ok(Slot::Ended(failure(Some(status), &message)));
                }
                id => return id.map(Slot::Sent),
            }
        }
        let text = format!(
            "cannot upload {} bytes ({cause}): check max_request_size, or try again if the server or network was busy",
            body.len()
        );
        Ok(Slot::Ended(failure(None, &text)))
    }
}

/// Cancels and deletes the jobs of an interrupted command.
pub(super) async fn withdraw(api: &Api, journal: &mut Journal) -> Result<()> {
    let jobs = &mut journal.state.jobs;
    jobs.unused.extend(jobs.slots.iter().rev().filter_map(Slot::job));
    delete_unused(api, journal).await
}

async fn delete_unused(api: &Api, journal: &mut Journal) -> Result<()> {
    for group in journal.state.jobs.unused.chunks(PARALLEL) {
        try_join_all(group.iter().map(|id| api.delete_job(id))).await?;
    }
    journal.state.jobs.unused.clear();
    Ok(())
}
