//! The TOML file of a cluster's definitions.
//!
//! A *cluster file* can have every kind of definition. A *site file* is one that has only the kinds of sites and the mesh.
//! `docs/reference/cluster-file.md` describes the format.

mod document;
mod emitter;
mod policy;
mod reader;
mod search;
mod secrets;
mod section;
#[cfg(test)]
mod tests;

pub use overlay_routes::file::{MAX_FILE_BYTES, decode, parse_table};

pub use self::document::ClusterFileError;
pub use self::emitter::{ExportedFile, emit, export, export_with_rights, show};
pub use self::reader::ClusterFile;
pub use self::secrets::{SECRET_PREFIX, SecretSources, changed_secrets};
