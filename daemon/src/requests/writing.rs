//! The one way in which definitions of any kind are changed.

mod area;
mod clock_skew;
mod delivery;
mod writer;

pub(crate) use self::area::{AreaFuture, DefinitionArea};
pub(crate) use self::writer::{CommittedChange, DefinitionWriter, WriteTransaction};
