//! Gets one shared certificate: from a peer that has it, or else from its authority.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::ProxyRun;

use super::peers::{Identity, Question};
use super::store::{Proof, Store};
use super::{acme, inner, ranking};
use crate::clock::unix_ms;
use crate::tables::Tables;
use crate::tls::certificate::{Bundle, Certificate};

pub(super) struct Order {
    pub(super) name: String,
    pub(super) store: &'static Store,
    pub(super) identity: Arc<Identity>,
    pub(super) tables: Arc<Tables>,
    /// `None` for the inner authority.
    pub(super) client: Option<Arc<acme::Client>>,
}

impl Order {
    /// Asks the peers first, because an authority allows only a few duplicates. `None` if one of them is at it.
    pub(super) async fn run(&self) -> Result<Option<Bundle>> {
        let (own, question) = (self.store.get(&self.name), Question { names: vec![self.name.clone()], proof: None });
        let peers = || self.tables.others().filter(|peer| peer.host.state == ProxyRun::Running);
        for peer in peers() {
            let Ok(reply) = self.identity.ask(peer, &question).await else { continue };
            let mut held =
                reply.bundles.into_iter().filter(|it| it.name == self.name).filter_map(|it| Certificate::new(it).ok());
            let better = held.find(|theirs| ranking::is_better(theirs, own.as_deref(), &self.tables));
            if better.is_some() || reply.ordering.contains(&self.name) {
                return Ok(better.map(|held| held.bundle));
            }
        }
        let Some(client) = &self.client else { return inner::found(&self.tables.domain).map(Some) };
        tracing::info!(name = self.name, "a certificate is ordered");
        let publish = |proof: Proof| async {
            self.store.add_proof(proof.clone());
            let question = Question { names: Vec::new(), proof: Some(proof) };
            for peer in peers() {
                if let Err(why) = self.identity.ask(peer, &question).await {
                    tracing::warn!(host = peer.host.name, %why, "a proxy cannot be told the answer to a challenge");
                }
            }
        };
        let bundle = client.order(&self.name, own.as_deref(), publish).await?;
        let held = Certificate::new(bundle).context("the authority's certificate is refused")?;
        ensure!(
            held.names.contains(&self.name) && unix_ms() < held.after_sixths(4),
            "the authority's certificate has another name, or this host's clock is far ahead"
        );
        Ok(Some(held.bundle))
    }
}
