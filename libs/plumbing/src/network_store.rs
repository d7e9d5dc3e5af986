//! The network store: the networks this host takes part in, their blocks, and the addresses reserved by hand.
//!
//! It is one fsynced file, replaced by atomic rename.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use overlay_wire::Prefix;
use overlay_wire::gossip::networks::{MAX_NETWORKS, is_network_name};
use overlay_wire::gossip::{NetworkEntry, NetworkOptions, NetworksBody};
use serde::{Deserialize, Serialize};

use crate::PlumbingError;
use crate::lease::write_durably;

const VERSION: u32 = 1;

/// The most addresses that can be reserved.
pub(crate) const MAX_RESERVED: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NetworkStoreFile {
    version: u32,
    #[serde(default)]
    networks: BTreeMap<String, NetworkEntry>,
    #[serde(default)]
    reserved: BTreeSet<IpAddr>,
}

/// The networks, blocks and reservations, as saved.
#[derive(Debug)]
pub struct NetworkStore {
    path: PathBuf,
    content: NetworkStoreFile,
}

impl NetworkStore {
    /// Loads the network store. A missing file counts as empty.
    ///
    /// # Errors
    /// When it cannot be read, is damaged or of a newer release.
    pub fn open(state_dir: &Path) -> Result<Self, PlumbingError> {
        let path = state_dir.join("networks.json");
        let empty = NetworkStoreFile { version: VERSION, networks: BTreeMap::new(), reserved: BTreeSet::new() };
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self { path, content: empty }),
            Err(error) => return Err(PlumbingError::file("read", &path)(error)),
        };
        let damaged = |why: String| PlumbingError::StateFormat { path: path.clone(), why };
        let content: NetworkStoreFile = serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
        if content.version > VERSION {
            return Err(damaged(format!("version {} is newer than {VERSION}", content.version)));
        }
        NetworksBody::pack(&content.networks).map_err(|error| damaged(error.to_string()))?;
        Ok(Self { path, content })
    }

    /// The networks this host takes part in, except the default one.
    #[must_use]
    pub fn networks(&self) -> BTreeMap<String, NetworkEntry> {
        self.content.networks.clone()
    }

    /// The network with this name.
    #[must_use]
    pub fn network(&self, name: &str) -> Option<&NetworkEntry> {
        self.content.networks.get(name)
    }

    /// Lists every block, with its network.
    pub fn blocks(&self) -> impl Iterator<Item = (&str, Prefix)> {
        self.content
            .networks
            .iter()
            .flat_map(|(name, network)| network.blocks.iter().map(move |block| (name.as_str(), *block)))
    }

    /// Returns the addresses that were reserved by hand.
    #[must_use]
    pub fn reserved(&self) -> &BTreeSet<IpAddr> {
        &self.content.reserved
    }

    /// Takes part in a network. Returns whether that is new.
    ///
    /// # Errors
    /// When the name is unusable, there are too many, or the file cannot be written; then nothing has changed.
    pub fn join(&mut self, name: &str, options: NetworkOptions) -> Result<bool, PlumbingError> {
        if self.content.networks.contains_key(name) {
            return Ok(false);
        }
        if !is_network_name(name) {
            return Err(PlumbingError::BadName { name: name.to_owned(), why: "no network can have it" });
        }
        if self.content.networks.len() >= MAX_NETWORKS {
            let why = format!("this host is in {MAX_NETWORKS} networks already, which is the limit");
            return Err(PlumbingError::TooManyNetworks(why));
        }
        let mut next = self.content.clone();
        next.networks.insert(name.to_owned(), NetworkEntry { options, blocks: Vec::new() });
        self.save(next).map(|()| true)
    }

    /// Replaces the options and blocks of a network that this host takes part in.
    ///
    /// # Errors
    /// When the network is unknown, or the file cannot be written; then nothing has changed.
    pub fn replace(&mut self, name: &str, network: NetworkEntry) -> Result<(), PlumbingError> {
        let mut next = self.content.clone();
        *next.networks.get_mut(name).ok_or_else(|| PlumbingError::NetworkUnknown(name.to_owned()))? = network;
        self.save(next)
    }

    /// Leaves a network and releases its blocks. Returns whether this host was in it.
    ///
    /// # Errors
    /// When the file cannot be written; then nothing has changed.
    pub fn leave(&mut self, name: &str) -> Result<bool, PlumbingError> {
        let mut next = self.content.clone();
        if next.networks.remove(name).is_none() {
            return Ok(false);
        }
        self.save(next).map(|()| true)
    }

    /// Removes blocks from the networks that have them and adds others, in one write. A block that is cut smaller is
    /// therefore never missing, not even after a crash.
    ///
    /// # Errors
    /// When a network is unknown, there are too many blocks, or the file cannot be written; then nothing has changed.
    pub(crate) fn replace_blocks(
        &mut self,
        removed: &[Prefix],
        added: &[(String, Prefix)],
    ) -> Result<(), PlumbingError> {
        let mut next = self.content.clone();
        for network in next.networks.values_mut() {
            network.blocks.retain(|block| !removed.contains(block));
        }
        for (name, block) in added {
            let network = next.networks.get_mut(name).ok_or_else(|| PlumbingError::NetworkUnknown(name.clone()))?;
            network.blocks.push(*block);
            network.blocks.sort_unstable();
        }
        self.save(next)
    }

    /// Drops blocks that lie outside the host's prefixes now. Returns whether there were any. If the file cannot be written, the next
    /// change saves this one too.
    pub(crate) fn drop_foreign_blocks(&mut self, own: &[Prefix]) -> bool {
        let mut next = self.content.clone();
        for network in next.networks.values_mut() {
            network.blocks.retain(|block| own.iter().any(|prefix| prefix.covers(block)));
        }
        if next == self.content {
            return false;
        }
        if let Err(error) = self.save(next.clone()) {
            tracing::warn!(cause = %error, "blocks outside this host's prefixes are dropped, and still on disk");
            self.content = next;
        }
        true
    }

    /// Reserves an address. Returns whether that is new.
    ///
    /// # Errors
    /// When too many are reserved, or the file cannot be written.
    pub fn reserve(&mut self, address: IpAddr) -> Result<bool, PlumbingError> {
        let mut next = self.content.clone();
        let is_new = next.reserved.insert(address);
        if next.reserved.len() > MAX_RESERVED {
            let why = format!("{MAX_RESERVED} addresses are reserved already");
            return Err(PlumbingError::AddressRefused { address, why });
        }
        if is_new { self.save(next).map(|()| true) } else { Ok(false) }
    }

    /// Releases an address. Returns whether it was reserved.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn release(&mut self, address: IpAddr) -> Result<bool, PlumbingError> {
        let mut next = self.content.clone();
        if next.reserved.remove(&address) { self.save(next).map(|()| true) } else { Ok(false) }
    }

    fn save(&mut self, next: NetworkStoreFile) -> Result<(), PlumbingError> {
        NetworksBody::pack(&next.networks).map_err(|error| PlumbingError::TooManyNetworks(error.to_string()))?;
        let bytes = serde_json::to_vec_pretty(&next).expect("networks serialise");
        write_durably(&self.path, &bytes)?;
        self.content = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_web(block: &str) -> (String, Prefix) {
        ("web".to_owned(), block.parse().unwrap())
    }

    #[test]
    fn sixty_fifth_network_is_refused_with_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let mut network_store = NetworkStore::open(dir.path()).unwrap();
        for number in 0..MAX_NETWORKS {
            assert!(network_store.join(&format!("n{number}"), NetworkOptions::default()).unwrap());
        }
        let said = network_store.join("late", NetworkOptions::default()).unwrap_err().to_string();
        assert_eq!(said, "too many networks: this host is in 64 networks already, which is the limit");
        assert!(!network_store.join("n0", NetworkOptions::default()).unwrap());
    }

    #[test]
    fn reopened_ledger_holds_what_was_put() {
        let dir = tempfile::tempdir().unwrap();
        let mut network_store = NetworkStore::open(dir.path()).unwrap();
        assert!(network_store.join("web", NetworkOptions { internal: true, ..NetworkOptions::default() }).unwrap());
        assert!(!network_store.join("web", NetworkOptions::default()).unwrap());
        network_store.replace_blocks(&[], &[of_web("10.42.1.224/27")]).unwrap();
        network_store.reserve("10.42.1.9".parse().unwrap()).unwrap();
        let again = NetworkStore::open(dir.path()).unwrap();
        assert_eq!(again.content, network_store.content);
        assert!(again.network("web").unwrap().options.internal);
        assert!(network_store.leave("web").unwrap() && !network_store.leave("web").unwrap());
        assert!(network_store.release("10.42.1.9".parse().unwrap()).unwrap());
        assert_eq!(NetworkStore::open(dir.path()).unwrap().blocks().count(), 0);
    }

    #[test]
    fn damaged_and_newer_files_are_refused_and_left() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("networks.json");
        for text in ["{", r#"{"version":2}"#, r#"{"version":1,"networks":{"a/b":{"options":{"created_unix":1}}}}"#] {
            fs::write(&path, text).unwrap();
            assert!(matches!(NetworkStore::open(dir.path()), Err(PlumbingError::StateFormat { .. })), "{text}");
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
        }
    }

    #[test]
    fn blocks_outside_the_hosts_prefixes_go() {
        let dir = tempfile::tempdir().unwrap();
        let mut network_store = NetworkStore::open(dir.path()).unwrap();
        network_store.join("web", NetworkOptions::default()).unwrap();
        network_store.replace_blocks(&[], &[of_web("10.42.1.224/27"), of_web("10.42.9.0/27")]).unwrap();
        // Not even root can write a file over a directory.
        fs::create_dir(dir.path().join("networks.tmp")).unwrap();
        assert!(network_store.drop_foreign_blocks(&["10.42.1.0/24".parse().unwrap()]));
        fs::remove_dir(dir.path().join("networks.tmp")).unwrap();
        assert_eq!(network_store.blocks().collect::<Vec<_>>(), [("web", "10.42.1.224/27".parse().unwrap())]);
        network_store.replace_blocks(&["10.42.1.224/27".parse().unwrap()], &[]).unwrap();
        let again = NetworkStore::open(dir.path()).unwrap();
        assert!(again.blocks().next().is_none() && again.network("web").is_some(), "the network stays");
    }
}
