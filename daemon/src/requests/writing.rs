//! The one way in which definitions of any kind are changed.

mod area;
mod clock_skew;
mod writer;

pub(crate) use self::area::{Area, AreaFuture};
pub(crate) use self::writer::{Committed, DefinitionWriter, Transaction};
