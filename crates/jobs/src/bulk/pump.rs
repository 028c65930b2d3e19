//! Moves the lines of all batches from parts to jobs, and from finished jobs to files.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use mosec_tasks::spawn_blocking;

use super::batches::{self, BulkBatch, Ending};
use super::exceptions::{self, Exceptions};
use super::feed_policy::{BulkProgress, FeedPolicy, MAX_PAUSE, MAX_QUEUED, pause_until};
use super::files;
use super::output::{self, FindRequestId};
use super::part::{LineGroup, decode};
use crate::counters::{self, Counter};
use crate::lines::{self, BulkLine, FinishedLine};
use crate::sql::{Tx, params};
use crate::{Error, JobOutcome, Message, NewJob, Result, Store};

/// Limits for one transaction. It has at least one part.
const STEP_LINES: u64 = 500;
const STEP_BYTES: u64 = 2 << 20;
const FEW_LINES: u64 = 16;

/// An [`output::OutputTexts`] whose texts can be sent ahead of their statements.
struct PendingOutput {
    texts: [Bytes; 2],
    binary: i64,
    exceptions: Exceptions,
}

pub struct Pump {
    store: Store,
    request_id: FindRequestId,
    slots: Box<dyn Fn(&str) -> usize + Send + Sync>,
    paces: HashMap<String, FeedPolicy>,
}

impl Pump {
    /// `request_id` finds the ID of a request in the head of its response. `slots` returns the number of requests that
    /// an endpoint processes at a time.
    pub fn new(
        store: Store,
        request_id: FindRequestId,
        slots: impl Fn(&str) -> usize + Send + Sync + 'static,
    ) -> Self {
        Self {
            store,
            request_id,
            slots: Box::new(slots),
            paces: HashMap::new(),
        }
    }

    /// Takes a step for each batch that is due, and returns the pause before the next call. Cancel-safe.
    #[inline(never)] // compiles the future once, with the options of this crate (ADR 30)
    pub fn turn(&mut self) -> BoxFuture<'_, Result<Duration>> {
        Box::pin(self.step_all())
    }

    async fn step_all(&mut self) -> Result<Duration> {
        let sql = "SELECT id, owner, stopped FROM mosec_batches WHERE kept_until IS NULL ORDER BY created";
        let rows = self.store.db().read(sql, params![]).await?;
        let mut previous = std::mem::take(&mut self.paces);
        if rows.is_empty() {
            return Ok(MAX_PAUSE);
        }
        let now = self.store.db().now().await?;
        let mut failure = None;
        let open = u32::try_from(rows.len()).unwrap_or(u32::MAX);
        for row in rows {
            let id = row.text(0);
            let mut pace = previous
                .remove(&id)
                .unwrap_or_else(|| FeedPolicy::new(Instant::now()));
            // A cancelled batch must not finish a long pause first.
            if pace.due <= Instant::now() || row.opt_int(2).is_some() {
                // One damaged batch must not stop the others.
                match self.step(&id, &row.text(1), &mut pace, now).await {
                    Ok(progress) => pace.visited(progress, open, Instant::now()),
                    Err(error) => failure = Some(error),
                }
            }
            self.paces.insert(id, pace);
        }
        let due = self.paces.values().map(|pace| pace.due).min();
        failure.map_or(Ok(pause_until(due, Instant::now())), Err)
    }

    async fn step(&self, id: &str, owner: &str, pace: &mut FeedPolicy, now: i64) -> Result<BulkProgress> {
        let Some(batch) = &self.store.batch(id, owner).await? else {
            return Ok(BulkProgress::None);
        };
        let finished = batch.succeeded + batch.failed;
        match batch.ending {
            None if now >= batch.expires => drop(self.store.stop_batch(id, owner, &Ending::Expired).await?),
            None if batch.started.is_none() => return Ok(BulkProgress::CaughtUp),
            _ if batch.unfed() == 0 && batch.written == batch.fed => {
                batches::finish(self.store.db().write().await?, batch).await?
            }
            // Transactions for single results would hold up the claims of the last lines.
            None if batch.unfed() == 0 && finished < batch.fed && finished < batch.written + FEW_LINES => {
                return Ok(BulkProgress::None);
            }
            None if batch.unfed() == 0 => return self.collect(batch).await,
            None => return self.refill(batch, pace).await,
            Some(_) if batch.written == batch.fed => self.skip(batch).await?,
            Some(_) => {
                let mut tx = self.store.db().write().await?;
                lines::end(&mut tx, id, outcome_of(batch)).await?;
                tx.commit().await?;
                return Ok(self.collect(batch).await?.max(BulkProgress::CaughtUp));
            }
        }
        Ok(BulkProgress::HasMore)
    }

    /// Adds lines and collects results, if the queue of the batch is short.
    async fn refill(&self, batch: &BulkBatch, pace: &mut FeedPolicy) -> Result<BulkProgress> {
        // The range leaves out the results that wait behind a slow line.
        let sql = "SELECT count(CASE WHEN status = 'queued' THEN 1 END) FROM mosec_jobs WHERE batch = $1 AND line >= $2";
        let from = batch.fed.saturating_sub(2 * MAX_QUEUED).max(batch.written);
        let queued = match batch.fed {
            0 => 0,
            _ => self.store.db().read(sql, params![&batch.id, from]).await?[0].count(0),
        };
        let finished = batch.succeeded + batch.failed;
        let slots = (self.slots)(&batch.request.endpoint) as u64;
        pace.round_trip = self.store.round_trip();
        let wanted = pace.wanted(finished, slots, queued, Instant::now());
        if pace.can_postpone(wanted, queued) {
            return Ok(BulkProgress::None);
        }
        let fed = self.feed(batch, pace, wanted.min(batch.unfed())).await?;
        Ok(fed.max(self.collect(batch).await?))
    }

    /// Turns the next parts into jobs.
    async fn feed(&self, batch: &BulkBatch, pace: &mut FeedPolicy, wanted: u64) -> Result<BulkProgress> {
        if wanted == 0 {
            return Ok(BulkProgress::None);
        }
        let part = self.read_parts(batch, wanted.min(STEP_LINES)).await?;
        let mut bodies = Vec::new();
        for group in &part.routes {
            bodies.extend(
                group
                    .lines
                    .iter()
                    .map(|(.., body)| Bytes::from(body.get().to_owned())),
            );
        }
        let mut tx = self.store.db().write_large(&bodies).await?;
        let mut bodies = bodies.into_iter();
        if !take_parts(&mut tx, batch, &part).await? {
            return Ok(BulkProgress::None);
        }
        pace.is_mixed = part.routes.len() > 1;
        for group in part.routes {
            let like = NewJob {
                route: group.route,
                owner: batch.owner.clone(),
                request: Message {
                    head: group.head.into(),
                    ..Message::default()
                },
                max_attempts: group.max_attempts,
                expires_in: Duration::from_millis((batch.expires - tx.now()).max(0) as u64),
                ..NewJob::default()
            };
            let lines = group
                .lines
                .into_iter()
                .zip(&mut bodies)
                .map(|((number, custom_id, _), body)| BulkLine {
                    number,
                    custom_id,
                    body,
                })
                .collect();
            lines::insert(&mut tx, &batch.id, &like, lines).await?;
        }
        tx.commit().await?;
        self.store.wake();
        Ok(if part.lines < wanted {
            BulkProgress::HasMore
        } else {
            BulkProgress::CaughtUp
        })
    }

    /// Moves the results before the first unfinished line to the files.
    async fn collect(&self, batch: &BulkBatch) -> Result<BulkProgress> {
        if batch.succeeded + batch.failed == batch.written {
            return Ok(BulkProgress::None);
        }
        let finished = lines::finished(self.store.db(), &batch.id).await?;
        if finished.first().is_none_or(|line| line.number != batch.written) {
            return Ok(BulkProgress::None);
        }
        let count = finished.len() as u64;
        let output = self.render(finished).await?;
        let is_large = count >= STEP_LINES / 2 || output.texts[0].len() as u64 >= STEP_BYTES / 4;
        let mut tx = self.store.db().write_large(&output.texts).await?;
        if !write(&mut tx, batch, count, output).await? {
            return Ok(BulkProgress::None);
        }
        lines::delete(&mut tx, &batch.id, batch.written + count - 1).await?;
        if batch.unfed() == 0 && batch.written + count == batch.fed {
            tx.write_counters().await?;
            batches::finish(tx, batch).await?;
        } else {
            tx.commit().await?
        }
        Ok(if is_large {
            BulkProgress::HasMore
        } else {
            BulkProgress::CaughtUp
        })
    }

    /// Removes the next parts of a stopped batch. If it had started, their lines go to the error file.
    async fn skip(&self, batch: &BulkBatch) -> Result<()> {
        let part = self.read_parts(batch, 10 * STEP_LINES).await?;
        let mut skipped = Vec::new();
        for (number, custom_id, _) in part
            .routes
            .iter()
            .filter(|_| batch.started.is_some())
            .flat_map(|group| &group.lines)
        {
            skipped.push(FinishedLine {
                id: format!("{}_{number}", batch.id),
                number: *number,
                custom_id: custom_id.clone(),
                outcome: outcome_of(batch),
            });
        }
        skipped.sort_by_key(|line| line.number);
        let failed = skipped.len() as i64;
        let output = self.render(skipped).await?;
        let mut tx = self.store.db().write().await?;
        if take_parts(&mut tx, batch, &part).await? && write(&mut tx, batch, part.lines, output).await? {
            counters::add(&mut tx, Counter::Failed, &batch.id, failed);
            tx.commit().await?;
        }
        Ok(())
    }

    /// Returns the parts that contain the next lines, as one.
    async fn read_parts(&self, batch: &BulkBatch, lines: u64) -> Result<LineGroup> {
        let sql = "SELECT data FROM mosec_batch_parts WHERE batch = $1 AND start IN (SELECT start FROM (\
            SELECT start, CAST(sum(length(data)) OVER (ORDER BY start) - length(data) AS BIGINT) AS earlier \
            FROM mosec_batch_parts WHERE batch = $1 AND start >= $2 AND start < $3) AS sizes WHERE earlier < $4) ORDER BY start";
        let rows = self
            .store
            .db()
            .read(sql, params![&batch.id, batch.fed, batch.fed + lines, STEP_BYTES])
            .await?;
        let join = move || {
            let mut all = LineGroup::default();
            for row in rows {
                decode::<LineGroup>(&row.bytes(0))?
                    .routes
                    .into_iter()
                    .for_each(|group| all.add(group));
            }
            Ok(all)
        };
        spawn_blocking(join).await.map_err(Error::query)?
    }

    async fn render(&self, lines: Vec<FinishedLine>) -> Result<PendingOutput> {
        let request_id = self.request_id;
        let output = spawn_blocking(move || output::render(lines, request_id))
            .await
            .map_err(Error::query)?;
        Ok(PendingOutput {
            texts: output.texts.map(Bytes::from),
            binary: output.binary,
            exceptions: output.exceptions,
        })
    }
}

/// Deletes the parts that were read. Returns `false` if another gateway was faster.
async fn take_parts(tx: &mut Tx, batch: &BulkBatch, part: &LineGroup) -> Result<bool> {
    let range = || params![&batch.id, batch.fed, batch.fed + part.lines];
    let sql = "UPDATE mosec_batches SET fed = $3 WHERE id = $1 AND fed = $2 RETURNING id";
    if tx.query(sql, range()).await?.is_empty() {
        return Ok(false);
    }
    tx.query(
        "DELETE FROM mosec_batch_parts WHERE batch = $1 AND start >= $2 AND start < $3",
        range(),
    )
    .await?;
    for group in &part.routes {
        counters::add(tx, Counter::Unfinished, &group.route, -(group.lines.len() as i64));
    }
    Ok(true)
}

/// Appends the results of the next lines. Returns `false` if another gateway was faster.
async fn write(tx: &mut Tx, batch: &BulkBatch, lines: u64, output: PendingOutput) -> Result<bool> {
    let sql = "UPDATE mosec_batches SET written = $3 WHERE id = $1 AND written = $2 RETURNING id";
    if tx
        .query(sql, params![&batch.id, batch.written, batch.written + lines])
        .await?
        .is_empty()
    {
        return Ok(false);
    }
    counters::add(tx, Counter::Succeeded, &batch.id, -output.binary);
    counters::add(tx, Counter::Failed, &batch.id, output.binary);
    exceptions::add(tx, batch, &output.exceptions).await?;
    for ((file, _), text) in batch.files().into_iter().zip(output.texts) {
        files::append(tx, file, text, i64::MAX).await?;
    }
    Ok(true)
}

fn outcome_of(stopped: &BulkBatch) -> JobOutcome {
    match stopped.ending {
        Some(Ending::Expired) => JobOutcome::Expired,
        _ => JobOutcome::Cancelled,
    }
}
