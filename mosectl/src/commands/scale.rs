//! `mosectl scale`: changes the number of replicas of stages.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_api::ControlError;
use mosec_cli::failure::{Failure, Result, pipeline_call_failure};
use mosec_cli::options::{Output, parse_timeout};
use mosec_cli::terminal::{print_to_stderr, sanitize};
use mosec_types::PipelineName;
use serde_json::json;
use tonic::Code;

use crate::connect::{Connection, connect_for_write};
use crate::deploy::follow;
use crate::usage::HOW_TO_STOP;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl scale ocr recognise=6
  mosectl scale ocr decode=2 recognise=6 --no-wait")]
pub struct Args {
    /// Name of the pipeline.
    pipeline: PipelineName,
    /// Replicas of a stage, such as decode=4. Other stages do not change.
    #[arg(required = true, value_name = "STAGE=REPLICAS", value_parser = parse_count)]
    stages: Vec<(String, u32)>,
    /// Maximum time to wait until the replicas are ready [default: `start_timeout` of the stages, 30m].
    #[arg(long, value_parser = parse_timeout)]
    timeout: Option<Duration>,
    /// Return as soon as the change is accepted.
    #[arg(long)]
    no_wait: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

fn parse_count(text: &str) -> Result<(String, u32), String> {
    let expected = || format!("expected STAGE=REPLICAS, such as decode=4, found {text:?}");
    let (stage, count) = text.rsplit_once('=').ok_or_else(expected)?;
    let count = mosec_types::units::parse_number(count).map_err(|_| expected())?;
    if stage.is_empty() {
        return Err(expected());
    }
    Ok((stage.to_owned(), count))
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let replicas: BTreeMap<_, _> = args.stages.into_iter().collect();
    let scaled = cluster.client.scale(&args.pipeline, &replicas).await;
    let hint = format!("`mosectl rollout status {}` shows its stages", args.pipeline);
    let has_zero = replicas.values().any(|count| *count == 0);
    scaled.map_err(|error| match error {
        ControlError::Rejected {
            code: Code::InvalidArgument,
            ..
        } if has_zero => Failure::from(error).hint(HOW_TO_STOP),
        _ => pipeline_call_failure(error, &hint),
    })?;
    let serving = match args.no_wait {
        true => None,
        false => follow::wait_until_scaled(&cluster, &args.pipeline, &replicas, args.timeout).await?,
    };
    let stage = |(name, count): (&String, &u32)| {
        let mut stages = serving.iter().flat_map(|serving| &serving.stages);
        let ready = stages.find(|stage| stage.name == *name).map(|stage| stage.ready);
        json!({"name": name, "replicas": count, "ready": ready})
    };
    let stages: Vec<_> = replicas.iter().map(stage).collect();
    for stage in serving.iter().flat_map(|serving| &serving.stages) {
        if let Some(minimum) = replicas.get(&stage.name)
            && stage.size_reason.is_some()
        {
            let name = sanitize(&stage.name);
            print_to_stderr(&format!(
                "note: stage {name} scales with its load, and its minimum is now {minimum}\n"
            ));
        }
    }
    let text = serving.map(|serving| format!("{}: {}\n", args.pipeline, serving.progress()));
    let report = json!({"pipeline": args.pipeline, "stages": stages});
    args.output.print(&report, &text.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_replicas_is_after_the_last_equals_sign() {
        assert_eq!(parse_count("decode=4"), Ok(("decode".into(), 4)));
        assert_eq!(parse_count("a=b=1"), Ok(("a=b".into(), 1)));
        for wrong in ["decode", "=4", "decode=", "decode=-1", "decode=many"] {
            assert!(
                parse_count(wrong).is_err_and(|error| error.contains("decode=4")),
                "{wrong}"
            );
        }
    }
}
