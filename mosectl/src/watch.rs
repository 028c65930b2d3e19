//! `--watch`: shows a report continuously.

use std::future::Future;
use std::time::Duration;

use anyhow::Context as _;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::format::indent;
use mosec_cli::old_names::with_old_fields;
use mosec_cli::options::Output;
use mosec_cli::terminal;
use mosec_cli::terminal::{Event, Screen};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::connect::OUTAGE_TIMEOUT;
use crate::report::Watchable;

/// Interval between requests. Short enough for users, and long enough to cause little load on the leader.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Watch {
    /// Show every change until interrupted. On a terminal, the output is updated in place. Otherwise, each change is a
    /// new table or JSON object.
    #[arg(long, short)]
    watch: bool,
}

/// Shows the result of `fetch`, either once or continuously with `--watch`.
pub(crate) async fn show<T: Watchable, F: Future<Output = Result<T>>>(
    Watch { watch }: Watch,
    output: Output,
    mut fetch: impl FnMut() -> F,
    render: impl Fn(&T) -> String,
) -> Result {
    let first = fetch().await?;
    if !watch {
        let text = output.format(&first, render)?;
        return Ok(terminal::print(&text)?);
    }
    let screen = match output {
        Output::Table => Screen::enter()?,
        Output::Json => None,
    };
    let view = ValueFormat { output, render };
    match screen {
        Some(screen) => redraw(screen, first, fetch, view).await,
        None => print_changes(first, fetch, view).await,
    }
}

/// Shows a report once, and then fails with `summary` if it has problems. This is `--exit-code`.
pub(crate) fn show_and_check<T: Serialize>(
    output: Output,
    report: &T,
    render: impl FnOnce(&T) -> String,
    summary: &str,
    problems: &[String],
) -> Result {
    terminal::print(&output.format(report, render)?)?;
    if problems.is_empty() {
        return Ok(());
    }
    Err(anyhow::anyhow!("{summary}:\n{}", indent(&problems.join("\n"))).into())
}

/// Output format of a value.
struct ValueFormat<R> {
    output: Output,
    render: R,
}

impl<R> ValueFormat<R> {
    fn to_text<T: Serialize>(&self, value: &T) -> Result<String>
    where
        R: Fn(&T) -> String,
    {
        match self.output {
            Output::Table => self.output.format(value, &self.render),
            Output::Json => {
                let text = with_old_fields(value).and_then(|json| serde_json::to_string(&json));
                Ok(text.context("cannot write JSON")? + "\n")
            }
        }
    }
}

/// Prints each changed value after the previous one, for files and other programs.
async fn print_changes<T: Watchable, F: Future<Output = Result<T>>>(
    first: T,
    fetch: impl FnMut() -> F,
    view: ValueFormat<impl Fn(&T) -> String>,
) -> Result {
    let mut poller = RetryingPoller::new(fetch);
    let mut text = view.to_text(&first)?;
    let mut last_stable_text = view.to_text(&first.without_volatile_fields())?;
    loop {
        if !terminal::try_print(&text)? {
            return Ok(());
        }
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(value) = poller.next().await? else {
                continue;
            };
            let stable_text = view.to_text(&value.without_volatile_fields())?;
            if stable_text != last_stable_text {
                last_stable_text = stable_text;
                let next = view.to_text(&value)?;
                // Tables contain blank lines, so a separator marks the start of the next one.
                text = match view.output {
                    Output::Table => format!("---\n{next}"),
                    Output::Json => next,
                };
                break;
            }
        }
    }
}

/// Updates the output in place on a terminal.
async fn redraw<T: Serialize, F: Future<Output = Result<T>>>(
    mut screen: Screen,
    first: T,
    fetch: impl FnMut() -> F,
    view: ValueFormat<impl Fn(&T) -> String>,
) -> Result {
    let mut poller = RetryingPoller::new(fetch);
    let mut shown = view.to_text(&first)?;
    screen.show(&shown);
    loop {
        let next = async {
            sleep(POLL_INTERVAL).await;
            poller.next().await
        };
        let mut next = std::pin::pin!(next);
        let result = loop {
            tokio::select! {
                result = &mut next => break result,
                event = screen.next_event() => if let Event::Interrupted(code) = event {
                    screen.leave()?;
                    return Err(Failure::interrupted(code));
                },
            }
        };
        match result {
            Ok(Some(value)) => {
                shown = view.to_text(&value)?;
                screen.show(&shown);
            }
            Ok(None) => screen.show(&format!("the control plane does not respond\n{shown}")),
            Err(error) => {
                screen.leave()?;
                return Err(error);
            }
        }
    }
}

/// Repeats requests and tolerates short outages, such as leader changes.
struct RetryingPoller<L> {
    fetch: L,
    last_response: Instant,
}

impl<L, T, F> RetryingPoller<L>
where
    L: FnMut() -> F,
    F: Future<Output = Result<T>>,
{
    fn new(fetch: L) -> Self {
        Self {
            fetch,
            last_response: Instant::now(),
        }
    }

    /// Requests the next value. Returns `None` if the control plane does not respond, and an error if this lasts longer
    /// than `OUTAGE_TIMEOUT`.
    async fn next(&mut self) -> Result<Option<T>> {
        match (self.fetch)().await {
            Ok(value) => {
                self.last_response = Instant::now();
                Ok(Some(value))
            }
            Err(failure) if failure.is_unreachable() && self.last_response.elapsed() < OUTAGE_TIMEOUT => {
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }
}

#[cfg(test)]
mod tests {
    use mosec_api::ControlError;

    use super::*;
    use crate::report::status::Report;
    use crate::report::status::tests::response;

    #[test]
    fn passing_time_is_not_a_change() {
        let now = Report::try_from(response()).unwrap();
        let at = |change: fn(&mut Report)| {
            let mut later = now.clone();
            change(&mut later);
            later.without_volatile_fields()
        };
        for output in [Output::Table, Output::Json] {
            let render = crate::report::status::table::render;
            let view = ValueFormat { output, render };
            let shown = view.to_text(&now.without_volatile_fields()).unwrap();
            let later = at(|report| report.nodes[0].last_contact_ms = Some(900));
            assert_eq!(view.to_text(&later).unwrap(), shown);
            let changed = at(|report| report.nodes[0].health = "down");
            assert_ne!(view.to_text(&changed).unwrap(), shown);
            // A node without any contact differs from one with an old contact.
            let without_contact = at(|report| report.nodes[0].last_contact_ms = None);
            assert_ne!(view.to_text(&without_contact).unwrap(), shown);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_outage_of_the_control_plane_is_tolerated() {
        let unavailable = || ControlError::Unavailable {
            endpoints: "a:1".into(),
            attempts: 1,
            reason: "gone".into(),
            is_out_of_date: false,
            has_response: false,
        };
        let mut poller = RetryingPoller::new(|| async { Err::<(), _>(Failure::from(unavailable())) });
        assert!(poller.next().await.unwrap().is_none());
        sleep(OUTAGE_TIMEOUT).await;
        assert!(poller.next().await.unwrap_err().is_unreachable());
        let mut poller = RetryingPoller::new(|| async { Err::<(), _>(Failure::usage("no")) });
        assert!(poller.next().await.is_err());
    }
}
