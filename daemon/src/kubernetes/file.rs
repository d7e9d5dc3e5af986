//! `kubernetes.json` in the state directory: the last tables, so that Services and network policies work after a restart while the
//! API server is away.
//!
//! The file is a cache. If it cannot be used, the daemon starts without it and waits for the tables.

use std::collections::BTreeMap;
use std::io::{BufWriter, Write as _};
use std::sync::Arc;

use overlay_services::kubernetes::KubernetesTables;
use overlay_wire::HostId;
use overlay_wire::kubernetes::policy::{KubernetesPolicy, ObjectLabels, Pod, PolicyTables, SelectableNode};
use overlay_wire::kubernetes::{ClusterInfo, EndpointSlice, MeshRoutes, Service, TableChanges};
use serde::{Deserialize, Serialize};

use crate::storage::{StateDir, StateFileError};

const NAME: &str = "kubernetes.json";
const VERSION: u32 = 1;
/// The largest file that is read: tables at their limit, with the longest names of pods.
const MAX_BYTES: u64 = 512 << 20;
/// How much is written at a time.
const WRITE_BYTES: usize = 64 << 10;

#[derive(Serialize, Deserialize)]
struct TableFileContents<T> {
    version: u32,
    /// Tables belong to one member: which endpoints are local differs from node to node.
    host: HostId,
    /// Distinguishes tables with policies off from those written by a release without policies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_policy_off: bool,
    tables: T,
}

/// The tables saved by the last run.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RestoredTables {
    pub(crate) tables: KubernetesTables,
    /// Whether the agent had said that this node is not to enforce network policies.
    pub(crate) is_policy_off: bool,
    /// Whether the file came from a release without network policies. False for a missing or damaged file.
    pub(crate) is_upgrade: bool,
}

/// Tables in the format of [`TableChanges`]. A copy of them and its text would take more memory than the tables themselves.
#[derive(Serialize)]
struct BorrowedTables<'a> {
    cluster: &'a ClusterInfo,
    services: BTreeMap<&'a str, &'a Service>,
    slices: BTreeMap<&'a str, &'a EndpointSlice>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    mesh: BTreeMap<&'a str, &'a MeshRoutes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<BorrowedPolicy<'a>>,
}

#[derive(Serialize)]
struct BorrowedPolicy<'a> {
    policies: BTreeMap<&'a str, &'a KubernetesPolicy>,
    namespaces: BTreeMap<&'a str, &'a ObjectLabels>,
    nodes: BTreeMap<&'a str, &'a SelectableNode>,
    pods: BTreeMap<&'a str, &'a Pod>,
}

impl<'a> BorrowedPolicy<'a> {
    fn of(tables: &'a PolicyTables) -> Self {
        fn all<T>(table: &BTreeMap<String, Arc<T>>) -> BTreeMap<&str, &T> {
            table.iter().map(|(key, entry)| (key.as_str(), entry.as_ref())).collect()
        }
        let PolicyTables { policies, namespaces, nodes, pods } = tables;
        Self { policies: all(policies), namespaces: all(namespaces), nodes: all(nodes), pods: all(pods) }
    }
}

/// Why the file is not used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TableFileError {
    #[error(transparent)]
    Unreadable(#[from] StateFileError),
    #[error("{NAME} is damaged: {0}")]
    Damaged(#[from] serde_json::Error),
    #[error("{NAME} has format {0}, and this release reads format {VERSION}")]
    Version(u32),
}

/// The file of one host.
#[derive(Debug, Clone)]
pub(crate) struct TableFile {
    directory: Arc<StateDir>,
    host: HostId,
}

impl TableFile {
    /// Names the file; nothing is read yet.
    pub(crate) fn new(directory: &Arc<StateDir>, host: HostId) -> Self {
        Self { directory: Arc::clone(directory), host }
    }

    /// Reads the tables. They are empty if there is no file, or if an earlier identity wrote it.
    pub(crate) fn load(&self) -> Result<RestoredTables, TableFileError> {
        let mut restored = RestoredTables::default();
        let Some(bytes) = self.directory.read(NAME, MAX_BYTES)? else { return Ok(restored) };
        let content: TableFileContents<TableChanges> = serde_json::from_slice(&bytes)?;
        drop(bytes);
        if content.version != VERSION {
            return Err(TableFileError::Version(content.version));
        }
        if content.host == self.host {
            restored.is_upgrade = content.tables.policy.is_none() && !content.is_policy_off;
            restored.tables.apply(content.tables);
            restored.is_policy_off = content.is_policy_off;
        }
        Ok(restored)
    }

    /// Replaces the file with tables that the agent has sent.
    pub(crate) fn save(&self, tables: &KubernetesTables) -> Result<(), StateFileError> {
        let (services, slices) = (tables.all_services().collect(), tables.all_slices().collect());
        let policy = tables.policy().map(BorrowedPolicy::of);
        let is_policy_off = policy.is_none();
        let tables = BorrowedTables {
            cluster: tables.cluster(),
            services,
            slices,
            mesh: tables.all_mesh_routes().collect(),
            policy,
        };
        self.directory.replace_with(NAME, |file| {
            let mut writer = BufWriter::with_capacity(WRITE_BYTES, file);
            serde_json::to_writer(
                &mut writer,
                &TableFileContents { version: VERSION, host: self.host, is_policy_off, tables },
            )?;
            writer.flush()
        })
    }

    /// Removes the file, when the host leaves the cluster.
    pub(crate) fn remove(&self) -> Result<(), StateFileError> {
        self.directory.remove(NAME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_from_before_node_ports_is_read() {
        let place = tempfile::tempdir().unwrap();
        let directory = Arc::new(StateDir::open(place.path()).unwrap());
        directory.replace(NAME, include_bytes!("../../../tests/fixtures/c55004a/kubernetes.json")).unwrap();
        let RestoredTables { tables, is_policy_off, is_upgrade } =
            TableFile::new(&directory, "96eeafcb2460e22e56d013d620073768".parse().unwrap()).load().unwrap();
        assert!(tables.policy().is_none() && !is_policy_off && is_upgrade);
        assert_eq!((tables.service_ranges().len(), tables.keys().len(), tables.endpoint_count()), (2, 7, 13));
        assert_eq!(tables.service("default/sticky").unwrap().affinity_s, Some(10_800));
        assert!(tables.service("default/one").unwrap().external.is_none() && tables.node_port_ranges().is_empty());
        let mut endpoints = tables.slices("default/one").flat_map(|slice| &slice.endpoints);
        assert!(endpoints.next().unwrap().is_local);
    }

    #[test]
    fn tables_come_back_for_the_same_host_and_from_a_whole_file_only() {
        let place = tempfile::tempdir().unwrap();
        let directory = Arc::new(StateDir::open(place.path()).unwrap());
        let [file, other] = [1, 2].map(|number| TableFile::new(&directory, HostId([number; 16])));
        assert_eq!(file.load().unwrap(), RestoredTables::default());
        let mut tables = KubernetesTables::default();
        tables.apply(TableChanges {
            services: [("a/b".to_owned(), Some(Service::default()))].into(),
            slices: [("a/b-1".to_owned(), Some(EndpointSlice::default()))].into(),
            mesh: [("a/b".to_owned(), Some(MeshRoutes { ports: vec![Default::default()] }))].into(),
            ..Default::default()
        });
        file.save(&tables).unwrap();
        assert_eq!(
            file.load().unwrap(),
            RestoredTables { tables: tables.clone(), is_policy_off: true, is_upgrade: false }
        );
        let policy = r#"{"policy":{
            "policies":{"a/b":{"tier":"namespace","subject":{"namespaces":{"named":"a"},"pods":[]},"ingress":[]}},
            "namespaces":{"a":{}},"nodes":{"n":{"labels":{},"addresses":[]}},"pods":{"1":{"namespace":"a","name":"p"}}}}"#;
        tables.apply(serde_json::from_str(policy).unwrap());
        file.save(&tables).unwrap();
        assert_eq!(file.load().unwrap(), RestoredTables { tables, is_policy_off: false, is_upgrade: false });
        assert_eq!(other.load().unwrap(), RestoredTables::default());

        let text = std::fs::read_to_string(place.path().join(NAME)).unwrap();
        directory.replace(NAME, text.replace("\"version\":1", "\"version\":2").as_bytes()).unwrap();
        assert!(matches!(file.load(), Err(TableFileError::Version(2))));
        for length in 0..text.len() {
            std::fs::write(place.path().join(NAME), &text[..length]).unwrap();
            assert!(matches!(file.load(), Err(TableFileError::Damaged(_))), "{length}");
        }
    }
}
