//! `mosectl batch`: gets a result for each line of a file.

use std::path::PathBuf;

use crate::batch::{self, Api};
use crate::failure::{Failure, Result};
use crate::options::Output;
use crate::options::http::{HttpArgs, parse_url};
use crate::options::stdio::is_stdio;

#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
After an interruption, the same command continues. It exits with 5 if some lines have failed.

Examples:
  mosectl batch http://127.0.0.1:8000/inference requests.jsonl results.jsonl
  mosectl batch https://models.example.com/v1/embeddings texts.jsonl vectors.jsonl -H @headers.txt")]
pub(crate) struct Args {
    /// URL of a route with `jobs`, such as `http://127.0.0.1:8000/inference`.
    url: String,
    /// File with the JSON body of a request on each line, or - for standard input.
    input: PathBuf,
    /// File for the results, which must not exist. Until it is complete, the directory RESULTS.partial has the progress.
    results: PathBuf,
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
    if is_stdio(&args.results) || args.results.to_string_lossy().ends_with('/') {
        return Err(Failure::usage("RESULTS must name a file, such as results.jsonl"));
    }
    let api = Api::new(args.http.client()?, url, args.http.headers("mosectl-batch")?);
    match args.cancel {
        true => batch::cancel(&api, &args.results, args.output).await,
        false => batch::run(&api, &args.input, &args.results, args.output).await,
    }
}
