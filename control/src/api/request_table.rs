//! The macro that declares an enum of requests together with its `is_change` method.

/// Declares an enum of requests. Each variant ends in `=> changes: EXPRESSION`, which becomes its arm of `is_change`, so
/// a request cannot be added without deciding who may send it.
///
/// The expression sees the variant's fields by reference. A tuple variant names its one field for that purpose, as in
/// `Trace(request: TraceRequest) => changes: request.send`; the name is not serialised.
macro_rules! requests {
    (
        $(#[$meta:meta])*
        pub enum $name:ident {
            $(
                $(#[$variant_meta:meta])*
                $variant:ident
                $(($inner:ident: $inner_type:ty))?
                $({ $($(#[$field_meta:meta])* $field:ident: $field_type:ty,)* })?
                => changes: $changes:expr,
            )*
        }
    ) => {
        $(#[$meta])*
        pub enum $name {
            $(
                $(#[$variant_meta])*
                $variant $(($inner_type))? $({ $($(#[$field_meta])* $field: $field_type,)* })?,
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
    };
}

pub(super) use requests;
