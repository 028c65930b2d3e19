//! Starts tokio tasks that share their compiled code (ADR 30). `ticks` lets periodic tasks share their wake-ups.
//!
//! Tokio compiles its whole task machinery for each type of future or closure that it runs. These functions put the work
//! into a box, so that all tasks have the same type. That costs an allocation, so the path of a request calls tokio itself.

mod ticks;

use std::any::Any;

use futures_util::future::BoxFuture;
use tokio::task::{JoinError, JoinHandle};

pub use self::ticks::{Ticks, build_runtime, tick};

type AnyResult = Box<dyn Any + Send>;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}

/// Prepares a future for a `JoinSet` or a `TaskTracker`.
pub fn boxed<T>(future: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(future)
}

/// Like [`tokio::task::spawn_blocking`]. The work starts at once, and continues if the returned future is dropped.
pub fn spawn_blocking<T, F>(work: F) -> impl Future<Output = Result<T, JoinError>> + Send + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let task = spawn_boxed_blocking(Box::new(|| Box::new(work())));
    async {
        let result = task.await?.downcast();
        Ok(*result.expect("the task returns the result of `work`"))
    }
}

fn spawn_boxed_blocking(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn tasks_return_their_results() {
        assert_eq!(spawn(async { 7 }).await.unwrap(), 7);
        assert_eq!(spawn_blocking(|| "seven").await.unwrap(), "seven");
    }

    #[tokio::test]
    async fn blocking_work_runs_even_if_no_one_awaits_it() {
        let (sender, receiver) = oneshot::channel();
        drop(spawn_blocking(|| sender.send(7)));
        assert_eq!(receiver.await, Ok(7));
    }

    #[tokio::test]
    async fn a_panic_of_blocking_work_is_an_error() {
        let result: Result<(), _> = spawn_blocking(|| panic!("a bug")).await;
        assert!(result.unwrap_err().is_panic());
    }
}
