//! `mosectl scale`: changes the number of replicas of stages.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_types::PipelineName;

use crate::connect::{Connection, connect_for_write};
use crate::deploy::follow;
use crate::failure::{Result, pipeline_call_failure};
use crate::options::parse_timeout;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl scale ocr recognise=6
  mosectl scale ocr decode=2 recognise=6 --no-wait")]
pub(crate) struct Args {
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
    scaled.map_err(|error| pipeline_call_failure(error, &hint))?;
    if args.no_wait {
        return Ok(());
    }
    follow::wait_until_scaled(&cluster, &args.pipeline, &replicas, args.timeout).await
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
