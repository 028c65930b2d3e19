//! Waits for conditions.

use std::time::{Duration, Instant};

/// Usual time limit for a step of a test. Long enough for busy machines.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Polls `condition` until it returns a value. The error after a timeout contains `description`.
pub async fn eventually<T, F: Future<Output = Option<T>>>(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> F,
) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        let polled = Instant::now();
        if let Some(value) = condition().await {
            return Ok(value);
        }
        anyhow::ensure!(
            began.elapsed() < timeout,
            "timed out after {timeout:?}, expected: {description}"
        );
        // Many conditions start a process. The longer they and the whole wait take, the less often they run.
        let pause = (began.elapsed() / 20).max(8 * polled.elapsed());
        tokio::time::sleep(pause.clamp(Duration::from_millis(10), Duration::from_millis(500))).await;
    }
}

/// Like [`eventually`], for a condition without a value.
pub async fn wait_until(
    description: &str,
    timeout: Duration,
    condition: impl Fn() -> bool,
) -> anyhow::Result<()> {
    eventually(description, timeout, || async { condition().then_some(()) }).await
}

/// Like [`eventually`], for tests that return no error. Panics after [`TIMEOUT`], even if the condition hangs.
pub async fn wait_for<T, F: Future<Output = Option<T>>>(description: &str, condition: impl Fn() -> F) -> T {
    match tokio::time::timeout(TIMEOUT, eventually(description, TIMEOUT, condition)).await {
        Ok(Ok(value)) => value,
        _ => panic!("timed out waiting for {description}"),
    }
}
