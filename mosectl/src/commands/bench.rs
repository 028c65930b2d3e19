//! `mosectl bench`: measures a service at rising concurrency, or checks its batches.

use std::time::Duration;

use anyhow::anyhow;
use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::{Output, parse_timeout};
use mosec_client_tools::bench;
use mosec_client_tools::bench::batch_check::{self, Rules, Verdict};
use mosec_client_tools::bench::{Plan, RequestArgs, Target};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl bench http://127.0.0.1:8000/inference -d '{\"x\":1}'
  mosectl bench http://127.0.0.1:8000/inference -d @requests.jsonl --max-p99 200ms
  mosectl bench http://127.0.0.1:8000/ocr -d @images -c 1,8,64 --duration 30s
  mosectl bench https://models.example.com/transcribe -F file=@talk.wav -H @headers.txt
  mosectl bench http://127.0.0.1:8000/inference -d @requests.jsonl --check-batches")]
pub struct Args {
    /// Numbers of clients to measure, such as 1,8,64. By default, the number doubles until the rate stops growing,
    /// requests fail, or the latency exceeds --max-p99.
    #[arg(short, long, value_name = "N,...", value_delimiter = ',', value_parser = parse_clients)]
    concurrency: Vec<u32>,
    /// Time for which each number of clients sends requests. Those in progress then finish.
    #[arg(long, default_value = "5s", value_name = "TIME", value_parser = parse_time)]
    duration: Duration,
    /// Find the highest rate with a p99 latency up to this time, such as 200ms, and fail if there is none. For streams,
    /// it limits the time to the first token.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    max_p99: Option<Duration>,
    /// Maximum time for a request, including its stream. The default is 60s, and 6m for the first request, which may
    /// start a pipeline.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    timeout: Option<Duration>,
    /// Instead of measuring, check that batches do not change answers. Sends the samples alone, and then together in
    /// several orders. --concurrency is the number of requests at once, by default 16.
    #[arg(long, conflicts_with_all = ["duration", "max_p99"])]
    check_batches: bool,
    /// Share by which rounding may change a number in --check-batches, such as 0.001 or 0.1%.
    #[arg(long, default_value = "5%", value_name = "SHARE", value_parser = parse_tolerance, requires = "check_batches")]
    tolerance: f64,
    /// Names of fields that may differ in --check-batches, at any depth of an answer.
    #[arg(
        long,
        value_name = "NAME,...",
        value_delimiter = ',',
        requires = "check_batches"
    )]
    ignore: Vec<String>,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    request: RequestArgs,
}

fn parse_clients(text: &str) -> Result<u32, String> {
    match text.trim().parse() {
        Ok(clients @ 1..=10_000) => Ok(clients),
        _ => Err("expected a number from 1 to 10000".into()),
    }
}

fn parse_time(text: &str) -> Result<Duration, String> {
    match parse_timeout(text)? {
        time if time > Duration::from_secs(24 * 3600) => Err("expected a time up to 24h".into()),
        time => Ok(time),
    }
}

fn parse_tolerance(text: &str) -> Result<f64, String> {
    let share = match text.strip_suffix('%') {
        Some(percent) => percent.trim().parse().map(|percent: f64| percent / 100.0),
        None => text.trim().parse(),
    };
    match share {
        Ok(share) if (0.0..1.0).contains(&share) => Ok(share),
        _ => Err("expected a share from 0 to below 1, such as 0.05 or 5%".into()),
    }
}

pub(crate) fn run(args: Args) -> Result {
    let target = Target::new(args.request)?;
    let plan = Plan {
        max_clients: bench::max_clients(&args.concurrency)?,
        concurrency: args.concurrency,
        duration: args.duration,
        max_p99: args.max_p99,
        timeout: args.timeout,
    };
    if args.check_batches {
        let rules = Rules {
            tolerance: args.tolerance,
            ignore: args.ignore,
        };
        return check_batches(&target, &plan, &rules, args.output);
    }
    let (report, signal) = bench::run(target, &plan)?;
    if !report.levels.is_empty() {
        args.output.print(&report, &bench::render(&report))?;
    }
    match (signal, report.failure()) {
        (Some(code), _) => Err(Failure::interrupted(code)),
        (None, Some(reason)) => Err(anyhow!(reason).into()),
        (None, None) => Ok(()),
    }
}

fn check_batches(target: &Target, plan: &Plan, rules: &Rules, output: Output) -> Result {
    let report = batch_check::run(target, plan, rules)?;
    output.print(&report, &(report.lines.join("\n") + "\n"))?;
    match report.verdict {
        Verdict::Same => Ok(()),
        _ => Err(anyhow!("the check of batches has not passed").into()),
    }
}
