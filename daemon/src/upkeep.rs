//! The background tasks that make the disk, the networks and the certificates follow the store of definitions.

mod definition_saver;
mod grant_reconciler;
mod network_follower;

pub(crate) use self::definition_saver::DefinitionSaver;
pub(crate) use self::grant_reconciler::GrantReconciler;
pub(crate) use self::network_follower::follow_networks;
