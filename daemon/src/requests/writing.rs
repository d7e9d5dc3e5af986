//! The one way in which definitions of any kind are changed and saved.

mod area;
mod clock_skew;
mod saver;
mod writer;

pub(crate) use self::area::{Area, AreaFuture};
pub(crate) use self::saver::DefinitionSaver;
pub(crate) use self::writer::{DefinitionWriter, Transaction};
