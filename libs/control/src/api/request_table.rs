//! The macro that turns a table of requests into its enum, its typed calls and their answers.

/// One row of a table of requests, as a type.
pub trait RequestRow {
    /// The enum of its table.
    type Table;
    /// The daemon's answer to it.
    type Answer;

    /// Converts it to its variant of the enum.
    fn into_variant(self) -> Self::Table;
}

/// Declares an enum of requests. Each variant ends in `=> changes: EXPRESSION; answer: TYPE`.
///
/// The expression says whether the request needs write access.
/// It becomes the variant's arm of `is_change`, so a request cannot be added without deciding who may send it.
/// It sees the variant's fields by reference. A tuple variant names its one field for that purpose, as in
/// `Trace(request: TraceRequest) => changes: request.send`; the name is not serialised.
///
/// A row with an answer also becomes a struct with the same name and fields in the named module. A row without one wraps
/// the table of an area. In the main table, `answer: TYPE as VARIANT` also adds that variant to the `Response` that follows.
macro_rules! requests {
    (
        $(#[$meta:meta])*
        pub enum $name:ident, mod $calls:ident {
            $(
                $(#[$variant_meta:meta])*
                $variant:ident
                $(($inner:ident: $inner_type:ty))?
                $({ $($(#[doc = $doc:literal])* $(#[serde $serde:tt])? $field:ident: $field_type:ty,)* })?
                => changes: $changes:expr $(; answer: $answer:ty $(as $response:ident)?)?,
            )*
        }
        $($responses:tt)*
    ) => {
        $(#[$meta])*
        pub enum $name {
            $(
                $(#[$variant_meta])*
                $variant $(($inner_type))? $({ $($(#[doc = $doc])* $(#[serde $serde])? $field: $field_type,)* })?,
            )*
        }

        impl $name {
            /// Whether the request needs more than read access: it changes something, or reveals what only those who may
            /// make changes are allowed to see.
            #[must_use]
            #[allow(unused_variables, reason = "every field is bound, and few expressions need one")]
            pub fn is_change(&self) -> bool {
                match self {
                    $(Self::$variant $(($inner))? $({ $($field),* })? => $changes,)*
                }
            }
        }

        /// The typed calls of one table.
        #[allow(unreachable_pub, reason = "the calls of the main table are exported without their module")]
        pub mod $calls {
            #[allow(unused_imports, reason = "the fields of some tables need no import")]
            use super::*;
            $(requests!(
                @struct [$($answer)?] $(#[$variant_meta])* $variant
                $((pub $inner_type);)? $({ $($(#[doc = $doc])* pub $field: $field_type,)* })?
            );)*
        }

        $(requests!(@row $name $calls $variant [$($answer)?] [$($inner_type)?] $(($inner))? $({ $($field),* })?);)*
        requests!(@responses [$($($($response($answer))?)?)*] $($responses)*);
    };

    (@struct [] $($area:tt)*) => {};
    (@struct [$answer:ty] $(#[$meta:meta])* $name:ident) => { $(#[$meta])* pub struct $name; };
    (@struct [$answer:ty] $(#[$meta:meta])* $name:ident $($fields:tt)+) => { $(#[$meta])* pub struct $name $($fields)+ };

    (@row $table:ident $calls:ident $variant:ident [] [$area:ty] $fields:tt) => {
        impl From<$area> for $table {
            fn from(request: $area) -> Self {
                Self::$variant(request)
            }
        }
    };
    (@row $table:ident $calls:ident $variant:ident [$answer:ty] $inner:tt $($fields:tt)?) => {
        impl $crate::api::RequestRow for $calls::$variant {
            type Table = $table;
            type Answer = $answer;

            fn into_variant(self) -> $table {
                let Self $($fields)? = self;
                $table::$variant $($fields)?
            }
        }
    };

    (@responses []) => {};
    (
        @responses [$($own:ident($own_type:ty))*]
        $(#[$meta:meta])*
        pub enum Response {
            $($(#[$variant_meta:meta])* $variant:ident $(($inner:ty))? $({ $($field:ident: $field_type:ty),* })?,)*
        }
    ) => {
        $(#[$meta])*
        #[allow(missing_docs, reason = "the requests and the answers' types have the descriptions")]
        pub enum Response {
            $($own($own_type),)*
            $($(#[$variant_meta])* $variant $(($inner))? $({ $($field: $field_type),* })?,)*
        }

        impl Response {
            fn variant(&self) -> &'static str {
                match self {
                    $(Self::$own(_) => stringify!($own),)*
                    $(Self::$variant { .. } => stringify!($variant),)*
                }
            }
        }

        $(requests!(@answer $own_type, Response::$own(answer) => answer);)*
        $($(requests!(@answer $inner, Response::$variant(answer) => answer);)?)*
        $($(requests!(@answer $variant, Response::$variant { $($field),* } => Self { $($field),* });)?)*
    };

    (@answer $answer:ty, $outer:ident::$variant:ident $fields:tt => $value:expr) => {
        impl Answer for $answer {
            fn extract(response: Response) -> Option<Self> {
                if let $outer::$variant $fields = $outer::extract(response)? { Some($value) } else { None }
            }
        }
    };
}

pub(super) use requests;
