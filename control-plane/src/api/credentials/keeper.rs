//! The background task of a member for identities: it applies the trust of the state, records the certificates that are
//! in use, and revokes removed members.

use std::collections::BTreeMap;
use std::time::Duration;

use mosec_api::proto;
use mosec_scheduler::state::format::THIRD;
use mosec_scheduler::state::limits::MAX_IDENTITIES;
use mosec_scheduler::state::{CertificateRecord, Command};
use mosec_tls::{Certificate, LiveIdentity};
use mosec_types::text::with_causes;
use tokio::sync::mpsc;
use tonic::Request;

use super::identities::certificate_message;
use crate::api::{Api, origin};

/// Time between checks for something to log.
const INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the member shuts down. `connected` receives the certificate of each new connection.
pub(crate) async fn run(api: Api, connected: mpsc::Receiver<Certificate>) {
    let work = async {
        if let Some(identity) = &api.revocations.identity {
            tokio::join!(follow_trust(&api), keep_log_complete(&api, identity, connected));
        }
        std::future::pending::<()>().await
    };
    api.shutdown.run_until_cancelled(work).await;
}

/// Ends open connections as soon as the state distrusts them, and deletes the key of a replaced authority.
async fn follow_trust(api: &Api) {
    let (mut model, mut known) = (api.model.clone(), Vec::new());
    while let Some(identity) = api.revocations.identity().map(LiveIdentity::current) {
        let trusted = identity.authorities().fingerprints().to_vec();
        if let Some(issuer) = api.cert_issuer.clone().filter(|_| trusted != known) {
            let promoted = mosec_tasks::spawn_blocking(move || issuer.promote(identity.authorities())).await;
            if let Ok(Err(error)) = promoted {
                let error = with_causes(&error);
                tracing::warn!(
                    error,
                    "cannot replace the old certificate authority: move the files in next/ of --ca-dir up"
                );
            }
        }
        known = trusted;
        if model.changed().await.is_err() {
            return;
        }
    }
}

async fn keep_log_complete(api: &Api, identity: &LiveIdentity, mut connected: mpsc::Receiver<Certificate>) {
    let mut unrecorded = BTreeMap::new();
    loop {
        mosec_tasks::tick(INTERVAL).await;
        while let Ok(certificate) = connected.try_recv() {
            if unrecorded.len() < MAX_IDENTITIES {
                unrecorded.insert(certificate.key.clone(), CertificateRecord::from(&certificate));
            }
        }
        let model = api.model.borrow().clone();
        if model.format < THIRD {
            continue;
        }
        let (own, member) = (
            CertificateRecord::from(identity.current().certificate()),
            api.handle.member,
        );
        let is_named = model.identities.members.get(&member) == Some(&own.peer.0.name);
        if (!is_named || model.identities.is_news(&own)) && !model.retired_members.contains(&member) {
            record(api, &own, Some(member)).await;
        }
        revoke_removed_member(api).await;
        while let Some(entry) = unrecorded.first_entry() {
            let is_news = api.model.borrow().identities.is_news(entry.get());
            if is_news && !record(api, entry.get(), None).await {
                break;
            }
            entry.remove();
        }
    }
}

/// Returns whether the certificate was logged.
async fn record(api: &Api, certificate: &CertificateRecord, member: Option<u64>) -> bool {
    let request = proto::RecordCertificateRequest {
        certificate: Some(certificate_message(certificate)),
        renews: None,
        member,
    };
    let recorded = api.record_certificate(Request::new(request)).await;
    recorded
        .inspect_err(|status| tracing::debug!(%status, "cannot record a certificate"))
        .is_ok()
}

/// A member needs its identity until its removal is complete. A leader that removes itself leaves this to the next one.
async fn revoke_removed_member(api: &Api) {
    let (model, membership) = (api.model.borrow().clone(), api.handle.peers.membership());
    let mut members = model.identities.members.keys().copied();
    let removed = members
        .find(|member| model.retired_members.contains(member) && membership.get_node(member).is_none());
    if let (Some(member), Some(_)) = (removed, api.handle.leading_term()) {
        let origin = origin("");
        if let Err(error) = api
            .handle
            .propose(Command::RevokeMember { member, origin }.into())
            .await
        {
            tracing::debug!(%error, member, "cannot revoke a removed member");
        }
    }
}
