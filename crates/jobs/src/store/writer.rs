//! The task that groups writes. Those that arrive during one commit share the next, so none waits for a timer.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::shared::StoreShared;
use crate::error::{Error, Result};
use crate::hold::{Claim, Hold};
use crate::job::{Submitted, Webhook};
use crate::sql::Tx;
use crate::tables::claim::{self, ClaimRequest};
use crate::tables::end::{self, Release};
use crate::tables::space::Space;
use crate::tables::submit::{self, Submission};
use crate::tables::{PAGE_BYTES, PAGE_ROWS, webhooks};

pub(super) type WriteReply<T> = oneshot::Sender<Result<T>>;

pub(super) enum Write {
    Submit(Box<Submission>, WriteReply<Submitted>),
    Release((Hold, Release), WriteReply<bool>),
    Claim(ClaimRequest, WriteReply<Vec<Claim>>),
    Start(Hold, WriteReply<()>),
    Webhook((Webhook, bool), WriteReply<()>),
}

impl Write {
    pub(super) fn body(&self) -> Bytes {
        match self {
            Self::Submit(submission, _) => submission.job.request.body.clone(),
            Self::Release((_, Release::Finish(response)), _) => response.message.body.clone(),
            _ => Bytes::new(),
        }
    }

    fn size(&self) -> u64 {
        match self {
            Self::Submit(submission, _) => submission.job.request.size(),
            Self::Release((_, Release::Finish(response)), _) => response.message.size(),
            _ => 0,
        }
    }
}

/// The answers for each kind of write, in the order of the group.
#[derive(Default)]
struct Answers {
    submitted: Vec<Result<Submitted>>,
    released: Vec<bool>,
    claimed: Vec<Vec<Claim>>,
}

pub(super) async fn run(shared: Arc<StoreShared>, mut writes: mpsc::Receiver<Write>) {
    while let Some(first) = writes.recv().await {
        let tx = shared.db.write_large(&[first.body()]).await;
        let mut bytes = first.size();
        let mut group = vec![first];
        while group.len() < PAGE_ROWS
            && ((bytes < PAGE_BYTES && !shared.db.is_large(bytes)) || tx.is_err())
            && let Ok(write) = writes.try_recv()
        {
            bytes += write.size();
            group.push(write);
        }
        match tx {
            Ok(tx) => write_group(&shared, tx, group).await,
            Err(error) => reply(&shared, group, Err(error)),
        }
    }
}

async fn write_group(shared: &StoreShared, tx: Tx, mut group: Vec<Write>) {
    match commit(shared, tx, &mut group, false).await {
        Ok(answers) => reply(shared, group, Ok(answers)),
        // Perhaps only the answer to the commit was lost.
        Err(Error::Unavailable { .. }) => repeat(shared, group).await,
        // One write, such as a result that the disk has no room for, must not fail the others.
        Err(_) => {
            for write in group {
                repeat(shared, vec![write]).await;
            }
        }
    }
}

async fn repeat(shared: &StoreShared, mut group: Vec<Write>) {
    let bodies = Vec::from_iter(group.iter().map(Write::body));
    let answers =
        async { commit(shared, shared.db.write_large(&bodies).await?, &mut group, true).await }.await;
    reply(shared, group, answers);
}

async fn commit(
    shared: &StoreShared,
    mut tx: Tx,
    group: &mut Vec<Write>,
    is_repeated: bool,
) -> Result<Answers> {
    // These clients have left, or have got an error.
    group.retain(|write| !matches!(write, Write::Submit(_, reply) if reply.is_closed()));
    let mut submissions = Vec::new();
    let mut attempts = Vec::new();
    let mut demands = Vec::new();
    let mut starts = Vec::new();
    let mut tries = Vec::new();
    for write in &*group {
        match write {
            Write::Submit(submission, _) => submissions.push(&**submission),
            Write::Release(attempt, _) => {
                starts.extend(attempt.0.start());
                attempts.push(attempt);
            }
            Write::Claim(demand, _) => demands.push(demand),
            Write::Start(hold, _) => starts.extend(hold.start()),
            Write::Webhook(result, _) => tries.push(result),
        }
    }
    claim::start(&mut tx, &starts).await?;
    let mut answers = Answers {
        released: end::release(&mut tx, &attempts).await?,
        ..Answers::default()
    };
    webhooks::record(&mut tx, &tries).await?;
    if !submissions.is_empty() {
        let bytes = group.iter().map(Write::size).sum();
        let space = Space::measure(&shared.db, &mut tx, shared.options.max_bytes, bytes).await?;
        answers.submitted = submit::submit(&mut tx, space, &submissions, is_repeated).await?;
    }
    for demand in demands {
        let claims = claim::claim(&shared.db, &mut tx, shared.runner, demand).await?;
        // Before the commit, because the keeper may look for them as soon as the lock is free.
        claims.iter().for_each(|claim| shared.holds.insert(&claim.hold));
        answers.claimed.push(claims);
    }
    if answers.claimed.iter().any(|claims| !claims.is_empty()) {
        *shared.last_claim.lock() = Some(Instant::now());
        shared.renew_lease(&mut tx).await?;
    }
    tx.commit().await?;
    Ok(answers)
}

fn reply(shared: &StoreShared, group: Vec<Write>, answers: Result<Answers>) {
    let error = answers.as_ref().err().cloned();
    let mut answers = answers.unwrap_or_default();
    if answers.submitted.iter().any(Result::is_ok) {
        shared.work.notify_one();
    }
    for write in group.into_iter().rev() {
        match write {
            Write::Submit(_, reply) => send(reply, answers.submitted.pop(), &error),
            Write::Claim(_, reply) => send(reply, answers.claimed.pop().map(Ok), &error),
            Write::Start(_, reply) | Write::Webhook(_, reply) => send(reply, Some(Ok(())), &error),
            Write::Release((hold, _), reply) => {
                let is_current = answers.released.pop();
                if is_current == Some(true) {
                    shared.holds.remove(&hold);
                }
                send(reply, is_current.map(Ok), &error);
            }
        }
    }
}

fn send<T>(reply: WriteReply<T>, answer: Option<Result<T>>, error: &Option<Error>) {
    if let Some(answer) = error.clone().map(Err).or(answer) {
        // If the caller has left, the keeper returns its claims to the queue.
        let _ = reply.send(answer);
    }
}
