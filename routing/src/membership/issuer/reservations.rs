//! The subnets that the cluster's file keeps for hosts. Rules and devices name them, so whoever gets one gets that host's permissions.

use overlay_wire::Prefix;

use super::IssuerError;
use crate::membership::{AddressFamily, PoolSlice, TokenRequest};

/// Subnets, each with the name of its host. They are not part of the ledger, so that they end with their definitions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubnetReservations(pub Vec<(Prefix, String)>);

impl SubnetReservations {
    /// Takes a free subnet that overlaps no reserved one.
    pub(super) fn take_other(&self, slice: &mut PoolSlice, family: AddressFamily, len: u8) -> Option<Prefix> {
        let mut unreserved = slice.clone();
        for (subnet, _) in &self.0 {
            unreserved.exclude(subnet);
        }
        unreserved.take(family, len).filter(|subnet| slice.take_exactly(subnet))
    }

    /// Refuses a request for another host's subnet. Of two hosts that the file gives the same, either may have it.
    pub(super) fn check(&self, request: &TokenRequest, name: &str) -> Result<(), IssuerError> {
        // Kubernetes decides about the subnets of nodes.
        let asked = request.subnets.iter().filter(|_| !request.is_for_node());
        for asked in asked.filter(|asked| !self.0.iter().any(|(subnet, host)| host == name && subnet == *asked)) {
            if let Some((subnet, host)) = self.0.iter().find(|(subnet, host)| host != name && subnet.overlaps(asked)) {
                return Err(IssuerError::Reserved { subnet: *subnet, host: host.clone() });
            }
        }
        Ok(())
    }

    pub(super) fn has_host(&self, name: &str) -> bool {
        self.0.iter().any(|(_, host)| host == name)
    }
}
