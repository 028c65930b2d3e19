//! Streams with a time limit for clients that stop reading.
//!
//! A response body is not polled while the client's flow-control window is full, so it cannot time out by
//! itself. A separate task therefore holds the data, and drops it after the timeout.

use std::future::Future;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::ReplyStream;

/// How long a client may stop reading before its stream is cancelled. One chunk takes far less, even with a
/// slow network or disk.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of messages prepared in advance, so that the next one is read while one is sent.
const BUFFERED_MESSAGES: usize = 1;

/// Returns a stream of `messages`. The stream ends early with an error if the client reads nothing for
/// [`READ_TIMEOUT`], or if `cancelled` completes.
///
/// At that point, `messages` is dropped, even if the client keeps its stream open. The client gets the error as
/// the last item.
pub(super) fn with_read_timeout<T: Send + 'static>(
    messages: impl Stream<Item = Result<T, Status>> + Send + 'static,
    cancelled: impl Future<Output = Status> + Send + 'static,
) -> ReplyStream<T> {
    let (sender, receiver) = mpsc::channel(BUFFERED_MESSAGES);
    let (end, result) = oneshot::channel();
    let task = mosec_tasks::spawn(async move {
        let outcome = tokio::select! {
            outcome = send_all(messages, sender) => outcome,
            status = cancelled => Err(status),
        };
        // The receiver may have been dropped with the stream.
        let _ = end.send(outcome);
    });
    let receiver = TimedReceiver {
        receiver,
        result: Some(result),
        _sender: AbortOnDropHandle::new(task),
    };
    Box::pin(stream::unfold(receiver, |mut receiver| async {
        let message = receiver.next().await?;
        Some((message, receiver))
    }))
}

async fn send_all<T>(
    messages: impl Stream<Item = Result<T, Status>>,
    sender: mpsc::Sender<T>,
) -> Result<(), Status> {
    let mut messages = std::pin::pin!(messages);
    while let Some(message) = messages.next().await {
        match timeout(READ_TIMEOUT, sender.send(message?)).await {
            Ok(Ok(())) => {}
            // The client has disconnected.
            Ok(Err(_)) => return Ok(()),
            Err(_) => {
                return Err(Status::aborted(format!(
                    "transfer cancelled: the client read nothing for {READ_TIMEOUT:?}"
                )));
            }
        }
    }
    Ok(())
}

/// The receiving half of the stream.
struct TimedReceiver<T> {
    receiver: mpsc::Receiver<T>,
    /// The task's result. `None` once it has been returned.
    result: Option<oneshot::Receiver<Result<(), Status>>>,
    _sender: AbortOnDropHandle<()>,
}

impl<T> TimedReceiver<T> {
    async fn next(&mut self) -> Option<Result<T, Status>> {
        if let Some(message) = self.receiver.recv().await {
            return Some(Ok(message));
        }
        let outcome = self.result.take()?.await;
        let lost = |_| Err(Status::internal("the transfer was interrupted"));
        outcome.unwrap_or_else(lost).err().map(Err)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns an endless stream of messages that holds a reference.
    fn endless_messages(reference: Arc<()>) -> impl Stream<Item = Result<u64, Status>> {
        stream::unfold((0, reference), |(number, reference)| async move {
            Some((Ok(number), (number + 1, reference)))
        })
    }

    async fn time_until_released(reference: &Arc<()>) -> Duration {
        let began = tokio::time::Instant::now();
        while Arc::strong_count(reference) > 1 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        began.elapsed()
    }

    async fn read_to_end(mut replies: ReplyStream<u64>) -> (Vec<u64>, Option<Status>) {
        let mut found = Vec::new();
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(number) => found.push(number),
                Err(status) => return (found, Some(status)),
            }
        }
        (found, None)
    }

    #[tokio::test(start_paused = true)]
    async fn idle_reader_releases_resources() {
        let reference = Arc::new(());
        let mut replies = with_read_timeout(endless_messages(reference.clone()), std::future::pending());
        assert_eq!(replies.next().await.unwrap().unwrap(), 0);
        // From here on, the stream is neither polled nor dropped.
        let waited = time_until_released(&reference).await;
        assert!(waited >= READ_TIMEOUT && waited < 2 * READ_TIMEOUT, "{waited:?}");
        let (found, status) = read_to_end(replies).await;
        assert_eq!(found, [1]);
        assert!(
            status
                .unwrap()
                .message()
                .starts_with("transfer cancelled: the client read nothing for 60s")
        );
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_continues_until_the_deadline() {
        let reference = Arc::new(());
        let cancelled = async {
            tokio::time::sleep(Duration::from_secs(600)).await;
            Status::deadline_exceeded("too late")
        };
        let mut replies = with_read_timeout(endless_messages(reference.clone()), cancelled);
        let mut last = Ok(0);
        while let Ok(number) = last {
            assert!(number < 20);
            tokio::time::sleep(Duration::from_secs(40)).await;
            last = replies.next().await.unwrap();
        }
        assert_eq!(last.unwrap_err().message(), "too late");
        assert_eq!(time_until_released(&reference).await, Duration::ZERO);
        assert!(replies.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn messages_arrive_in_order_and_end_with_the_error() {
        let stream_of = |messages: Vec<Result<u64, Status>>| {
            with_read_timeout(stream::iter(messages), std::future::pending())
        };
        let (found, status) = read_to_end(stream_of((0..9).map(Ok).collect())).await;
        assert_eq!((found, status.is_none()), ((0..9).collect(), true));
        let (found, status) = read_to_end(stream_of(vec![Ok(1), Err(Status::not_found("no")), Ok(2)])).await;
        assert_eq!((found, status.unwrap().message()), (vec![1], "no"));
        // Dropping the stream releases everything.
        let reference = Arc::new(());
        drop(with_read_timeout(
            endless_messages(reference.clone()),
            std::future::pending(),
        ));
        time_until_released(&reference).await;
    }
}
