//! Finds the parts of uploaded model files, and the members that have them. One request covers many parts.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::{join, join_all};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use mosec_api::proto::{HasBundleRequest, HasBundleResponse};
use mosec_bundle::weights::{FileList, MAX_FILES};
use mosec_types::BundleId;
use tonic::{Code, Status};

use super::Bundles;
use super::exchange::Holders;
use crate::raft::MemberId;

/// Maximum number of concurrent requests to one member.
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// The content of some lists.
#[derive(Default)]
pub(crate) struct Parts {
    pub(crate) ids: BTreeSet<BundleId>,
    /// Lists whose parts are unknown, because no member has provided them.
    pub(super) unread: Vec<BundleId>,
}

impl Bundles {
    /// Maximum number of parts in a request. It exceeds the number of lists and parts of a revision.
    pub(crate) const MAX_REQUESTED_PARTS: usize = 2 * MAX_FILES;

    /// Returns a list of model files. Fetches it from another member if this one does not have it.
    pub(crate) async fn file_list(&self, id: BundleId) -> Result<Arc<FileList>, Status> {
        if let Some(list) = self.0.lists.lock().get(&id) {
            return Ok(list.clone());
        }
        let bytes = self.get_or_fetch(id).await?;
        let list = self.run_blocking(move |_| Ok(FileList::decode(&bytes))).await?;
        let list = Arc::new(list.map_err(|error| Status::invalid_argument(format!("model_files: {error}")))?);
        self.0.lists.lock().insert(id, list.clone());
        Ok(list)
    }

    pub(crate) async fn parts_of(&self, lists: &BTreeSet<BundleId>) -> Parts {
        let mut parts = Parts::default();
        for &id in lists {
            match self.file_list(id).await {
                Ok(list) => parts.ids.extend(list.part_ids()),
                Err(_) => parts.unread.push(id),
            }
        }
        parts
    }

    /// Returns the parts that this member has, and resets their age. Also returns those that `uploader` has sent, unless
    /// it is empty.
    pub(crate) async fn local_parts(
        &self,
        ids: &[BundleId],
        uploader: &str,
    ) -> Result<HasBundleResponse, Status> {
        let (this, ids, uploader) = (self.clone(), ids.to_vec(), uploader.to_owned());
        self.run_blocking(move |store| {
            let is_uploaded = |&id| !uploader.is_empty() && this.uploads().contains(&uploader, id);
            Ok(HasBundleResponse {
                stored_parts: ids.iter().map(|id| store.touch(id)).collect::<Result<_, _>>()?,
                uploaded_parts: ids.iter().map(is_uploaded).collect(),
                ..Default::default()
            })
        })
        .await
    }

    /// Returns the holders of each part. Also learns which parts `uploader` has sent to other members, so that a
    /// limited deployer can continue its upload at any of them.
    pub(crate) async fn find_part_holders(&self, ids: &[BundleId], uploader: &str) -> Vec<Holders> {
        let mut all = Vec::new();
        for ids in ids.chunks(Self::MAX_REQUESTED_PARTS) {
            let others = self.others().into_iter().map(|(member, address)| async move {
                (member, self.query_parts(member, &address, ids, uploader).await)
            });
            let (local, mut responses) = join(self.local_parts(ids, ""), join_all(others)).await;
            responses.push((self.0.member, local));
            for (index, &id) in ids.iter().enumerate() {
                let mut holders = Holders::default();
                let is_set = |flags: &[bool]| flags.get(index) == Some(&true);
                for (member, response) in &responses {
                    let response = response.as_ref();
                    if response.is_ok_and(|it| is_set(&it.uploaded_parts)) {
                        self.uploads().record(uploader, id);
                    }
                    holders.record(
                        *member,
                        response.map(|it| is_set(&it.stored_parts)).map_err(Status::clone),
                    );
                }
                all.push(holders);
            }
        }
        all
    }

    /// Returns the number of `wanted` bundles that a member lacks but could fetch.
    ///
    /// A new member only becomes a voter when this number is zero. Bundles that no member has do not count, because the
    /// new member could never fetch them. Such bundles can exist after `mosectl cluster accept`.
    pub(crate) async fn count_missing(
        &self,
        member: MemberId,
        address: &str,
        wanted: BTreeSet<BundleId>,
    ) -> Result<usize, Status> {
        let ids = Vec::from_iter(wanted);
        let mut missing = Vec::new();
        for ids in ids.chunks(Self::MAX_REQUESTED_PARTS) {
            let response = match member == self.0.member {
                true => self.local_parts(ids, "").await?,
                false => self.query_parts(member, address, ids, "").await?,
            };
            let mut stored = response.stored_parts.into_iter();
            missing.extend(ids.iter().filter(|_| stored.next() != Some(true)));
        }
        let holders = self.find_part_holders(&missing, "").await;
        Ok(holders.iter().filter(|it| !it.members.is_empty()).count())
    }

    async fn query_parts(
        &self,
        member: MemberId,
        address: &str,
        ids: &[BundleId],
        uploader: &str,
    ) -> Result<HasBundleResponse, Status> {
        let request = self.member_request(HasBundleRequest {
            parts: ids.iter().map(BundleId::to_string).collect(),
            uploader: uploader.to_owned(),
            ..Default::default()
        });
        let mut client = self.client(address)?;
        match Self::ask(&mut client, request).await {
            // Members of earlier releases miss the `id`, and need a request for each bundle.
            Err(status) if status.code() == Code::InvalidArgument => {
                let requests = stream::iter(ids.to_vec()).map(|id| {
                    let mut client = client.clone();
                    async move { self.query_bundle(&mut client, member, id).await }
                });
                Ok(HasBundleResponse {
                    stored_parts: requests.buffered(MAX_CONCURRENT_REQUESTS).try_collect().await?,
                    ..Default::default()
                })
            }
            result => result,
        }
    }
}
