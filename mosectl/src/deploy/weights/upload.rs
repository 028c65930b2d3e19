//! Sends the parts of model files that the control plane lacks. A later run thus continues an interrupted one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use mosec_api::ControlClient;
use mosec_bundle::weights::{ListedFile, PART_BYTES, Part, WeightsError};
use mosec_bundle::{format_size, id_of};
use mosec_cli::failure::{Failure, Result};
use mosec_cli::terminal::Progress;
use mosec_types::BundleId;
use tokio::task::JoinSet;

use super::{Weights, show};

/// Parts in flight. One is on its way while members store and pass on the others.
const MAX_TRANSFERS: usize = 3;
/// Time after which the members are asked again. They delete parts that no client has asked about for an hour.
const ROUND: Duration = Duration::from_secs(600);

/// Stores all files on a majority of the members. `max_bytes`: the leader's limit for a bundle, if it is known.
pub(crate) async fn upload(client: &ControlClient, all: &[Weights], max_bytes: Option<u64>) -> Result {
    if all.is_empty() {
        return Ok(());
    }
    let mut pieces = BTreeMap::new();
    for weights in all {
        pieces.insert(id_of(&weights.list.encode()?), Piece::List(weights));
        for file in &weights.list.files {
            pieces.extend(
                file.ranges()
                    .map(|part| (part.id, Piece::Part(weights, file, part))),
            );
        }
    }
    let names = Vec::from_iter(all.iter().map(|weights| weights.name.as_str())).join(", ");
    send_missing(client, &pieces, &names).await.map_err(|error| {
        Failure::from(error.context("cannot upload the model files")).hint(match max_bytes {
            Some(..PART_BYTES) => format!(
                "start each member with `mosec-control-plane --max-bundle-mib {}` or more",
                PART_BYTES >> 20
            ),
            _ => "the next deployment continues this upload, if it follows within an hour".into(),
        })
    })
}

async fn send_missing(
    client: &ControlClient,
    pieces: &BTreeMap<BundleId, Piece<'_>>,
    names: &str,
) -> anyhow::Result<()> {
    let (ids, mut changed) = (Vec::from_iter(pieces.keys().copied()), BTreeSet::new());
    let size_of = |ids: &[BundleId]| ids.iter().map(|id| pieces[id].size()).sum::<u64>();
    let (size, mut sent, mut progress) = (size_of(&ids), 0, Progress::new());
    // A member that fails can take some copies with it, but not in each round.
    let (mut fewest, mut setbacks) = (usize::MAX, 0);
    while setbacks < 3 {
        let missing = client.missing_parts(&ids).await?;
        changed.extend(missing.iter().map(|id| pieces[id].name()));
        let uploaded = Vec::from_iter(changed.iter().copied()).join(", ");
        if missing.is_empty() {
            progress.print_line(&match sent {
                0 => format!("the cluster already has {names}"),
                _ => format!("uploaded {} of {uploaded}", format_size(sent)),
            });
            return Ok(());
        }
        setbacks += u32::from(missing.len() >= fewest);
        fewest = fewest.min(missing.len());
        let (mut done, start, mut transfers) = (size - size_of(&missing), Instant::now(), JoinSet::new());
        let mut missing = missing.into_iter().take_while(|_| start.elapsed() < ROUND);
        loop {
            show(&mut progress, &format!("uploading {uploaded}"), done, size);
            for id in missing.by_ref().take(MAX_TRANSFERS - transfers.len()) {
                let (client, bytes, size) = (client.clone(), pieces[&id].read()?, pieces[&id].size());
                transfers.spawn(async move { client.send_bundle(id, bytes.into()).await.map(|()| size) });
            }
            let Some(result) = transfers.join_next().await else {
                break;
            };
            let bytes = result.context("a transfer has failed")??;
            (done, sent) = (done + bytes, sent + bytes);
        }
    }
    Err(anyhow!(
        "no majority of the members confirms the stored parts: check `mosectl cluster status`"
    ))
}

/// Content that is stored as one bundle.
enum Piece<'a> {
    List(&'a Weights),
    Part(&'a Weights, &'a ListedFile, Part),
}

impl Piece<'_> {
    fn name(&self) -> &str {
        let (Self::List(weights) | Self::Part(weights, ..)) = self;
        &weights.name
    }

    /// Returns the bytes that count for the progress.
    fn size(&self) -> u64 {
        match self {
            Self::List(_) => 0,
            Self::Part(_, _, part) => part.size as u64,
        }
    }

    fn read(&self) -> Result<Vec<u8>, WeightsError> {
        match self {
            Self::List(weights) => weights.list.encode(),
            Self::Part(weights, file, part) => weights.files.read(file, *part),
        }
    }
}
