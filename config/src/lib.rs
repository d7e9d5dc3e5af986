//! Configuration: TOML in, checked values out.
//!
//! Every key is declared once, in the table of [`schema`]. `reader` and `raw` parse a file by that table and keep the
//! position of every value; `check` merges the layers and verifies values against each other; only [`Config`] leaves
//! the crate. Every problem is reported in one run, each with file, line, key and what was expected. Secrets are never
//! part of a configuration, only the paths of the files that hold them ([`secret`]).
//!
//! The crate reads and writes files when asked to ([`durable`]) and is pure otherwise.

#![forbid(unsafe_code)]

mod check;
pub mod defaults;
pub mod diff;
pub mod durable;
mod effective;
mod endpoint;
mod key;
mod layer;
mod membership;
mod origin;
mod problem;
mod proxy;
mod raw;
mod reader;
pub mod schema;
pub mod secret;
mod services;
mod stack;
mod types;

pub use diff::{ConfigChange, diff};
pub use effective::EffectiveSetting;
pub use endpoint::{ConfiguredEndpoint, EndpointOwner, HostName};
pub use key::PublicKey;
pub use layer::CliLayer;
pub use membership::MembershipLayer;
pub use origin::{OriginLayer, ValueOrigin};
pub use problem::{ConfigProblem, ConfigProblems, FileLocation};
pub use proxy::{HttpProxy, ProxyError};
pub use reader::invisible_character;
pub use schema::{ApplyMode, ContainerAccess, RelayConfig, ServicesConfig};
pub use types::{
    Config, ForeignKind, ForeignPeer, Grant, HostPlumbingConfig, LimitsConfig, LogConfig, LogLevel, MemberConfig,
    MembershipMode, NodeConfig, OverlayConfig, PathsConfig,
};
