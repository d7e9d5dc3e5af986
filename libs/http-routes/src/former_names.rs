//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.

pub(crate) mod forwarded {
    pub use crate::forwarded::{
        remove_spoofable as remove_claims, remove_spoofable_except_forwarded as remove_claims_except_forwarded,
    };
}

pub(crate) mod gateway {
    pub use crate::gateway::AuthTextPart as Piece;
}

pub(crate) mod guards {
    pub use crate::guards::equivalent_rule as twin;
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
