//! `mosectl rollout set-weight`: changes the canary's share of the requests.

use mosec_cli::failure::{Result, pipeline_call_failure};
use mosec_cli::options::Output;
use mosec_types::{PipelineName, units};
use serde_json::json;

use super::{RevisionOption, status_hint};
use crate::connect::{Connection, connect_for_write};
use crate::deploy::gateways;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  mosectl rollout set-weight ocr 25%")]
pub(crate) struct Args {
    /// Name of the pipeline.
    pipeline: PipelineName,
    /// Share of the requests that the canary receives, such as 25%.
    #[arg(value_parser = parse_weight)]
    weight: u32,
    #[command(flatten)]
    target: RevisionOption,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    connection: Connection,
}

fn parse_weight(text: &str) -> Result<u32, String> {
    match units::parse_share(text)? {
        share if share % 100 == 0 && share <= 10_000 => Ok(share / 100),
        _ => Err("expected a whole percentage from 0% to 100%".into()),
    }
}

pub(crate) async fn run(args: Args) -> Result {
    let cluster = connect_for_write(&args.connection)?;
    let revision = args.target.resolve(&cluster, &args.pipeline).await?;
    let set = cluster
        .client
        .set_traffic(&args.pipeline, revision, args.weight)
        .await;
    set.map_err(|error| pipeline_call_failure(error, &status_hint(&args.pipeline)))?;
    gateways::wait_until_applied(&cluster).await;
    let text = format!(
        "{}: revision {revision} receives {}% of the requests\n",
        args.pipeline, args.weight
    );
    let report = json!({"pipeline": args.pipeline, "revision": revision.0, "weight": args.weight});
    args.output.print(&report, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weight_is_a_whole_percentage() {
        assert_eq!((parse_weight("25%"), parse_weight("0%")), (Ok(25), Ok(0)));
        for wrong in ["25", "0.5%", "101%", "-1%"] {
            assert!(parse_weight(wrong).is_err(), "{wrong}");
        }
    }
}
