//! `mosectl batch`: gets a result for each line, row or file.

use mosec_cli::failure::{Failure, Result};
use mosec_cli::options::Output;
use mosec_cli::options::http::{HttpArgs, parse_url};
use mosec_cli::options::stdio::is_stdio;
use mosec_client_tools::batch;
use mosec_client_tools::batch::{Api, Settings};

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
After an interruption, the same command continues. It exits with 5 if some lines have failed.

Examples:
  mosectl batch http://127.0.0.1:8000/inference requests.jsonl results.jsonl
  mosectl batch http://127.0.0.1:8000/inference reviews.csv results.csv
  mosectl batch http://127.0.0.1:8000/classify photos labels.csv --retry-failed
  mosectl batch https://models.example.com/v1/embeddings texts.jsonl vectors.jsonl -H @headers.txt")]
pub struct Args {
    /// URL of a route with `jobs`, such as `http://127.0.0.1:8000/inference`.
    url: String,
    #[command(flatten)]
    settings: Settings,
    /// Cancel the work of an interrupted command, and delete its progress.
    #[arg(long)]
    cancel: bool,
    #[arg(short, long, value_enum, default_value_t)]
    output: Output,
    #[command(flatten)]
    http: HttpArgs,
}

pub(crate) async fn run(args: Args) -> Result {
    let url = parse_url(&args.url).map_err(Failure::usage)?;
    if is_stdio(&args.settings.results) || args.settings.results.to_string_lossy().ends_with('/') {
        return Err(Failure::usage("RESULTS must name a file, such as results.jsonl"));
    }
    let api = Api::new(args.http.client()?, url, args.http.headers("mosectl-batch")?);
    match args.cancel {
        true => batch::cancel(&api, &args.settings.results, args.output).await,
        false => batch::run(&api, &args.settings, args.output).await,
    }
}
