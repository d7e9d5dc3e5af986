//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod gateway {
    pub use crate::gateway::AuthTextPart as Piece;
}

pub(crate) mod pem {
    pub use crate::pem::RequiredContents as Wanted;
}

pub(crate) mod root {
    pub use crate::placeholder as stand_in;
}

pub(crate) mod rule {
    pub use crate::rule::LintPolicy as LikelyMistakes;
}
