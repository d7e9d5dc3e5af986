//! The keys of a definition. Each is declared once, as a field of its struct, with its scope and its form.

use std::collections::BTreeMap;

/// The part of a site's traffic that a key is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyScope {
    /// It chooses the requests of one rule, so a site cannot have it.
    Match,
    /// It acts on requests, which the proxy has to read.
    Request,
    /// It acts on whole connections, so it also works with `passthrough`.
    Connection,
}

/// The form in which a key's value is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyForm {
    /// As its type demands.
    Single,
    /// As a list that is not empty, or as one value without brackets.
    List,
}

/// One key of the struct `T`.
pub(crate) struct KeyDescriptor<T> {
    pub(crate) name: &'static str,
    pub(crate) scope: KeyScope,
    pub(crate) form: KeyForm,
    /// Copies this key's value from the second struct to the first.
    pub(crate) inherit: fn(&mut T, &T),
}

/// A struct whose fields are the keys of a definition.
pub(crate) trait HasKeys: Sized + 'static {
    const KEYS: &'static [KeyDescriptor<Self>];

    fn key(name: &str) -> Option<&'static KeyDescriptor<Self>> {
        Self::KEYS.iter().find(|key| key.name == name)
    }
}

/// The value of a key. A key with its default value is not written.
pub(crate) trait KeyValue {
    fn is_default(&self) -> bool;
}

impl<T> KeyValue for Option<T> {
    fn is_default(&self) -> bool {
        self.is_none()
    }
}

impl<T> KeyValue for Vec<T> {
    fn is_default(&self) -> bool {
        self.is_empty()
    }
}

impl<K, V> KeyValue for BTreeMap<K, V> {
    fn is_default(&self) -> bool {
        self.is_empty()
    }
}

impl KeyValue for bool {
    fn is_default(&self) -> bool {
        !self
    }
}

/// Declares a struct and implements [`HasKeys`] for it. Each field ends with `=> SCOPE FORM`.
macro_rules! keyed {
    (
        $(#[$meta:meta])*
        pub struct $name:ident {
            $($(#[$field_meta:meta])* pub $field:ident: $type:ty => $scope:ident $form:ident,)+
        }
    ) => {
        $(#[$meta])*
        pub struct $name {
            $(
                $(#[$field_meta])*
                #[serde(skip_serializing_if = "crate::keys::KeyValue::is_default")]
                pub $field: $type,
            )+
        }

        impl $crate::keys::HasKeys for $name {
            const KEYS: &'static [$crate::keys::KeyDescriptor<Self>] = &[$($crate::keys::KeyDescriptor {
                name: stringify!($field),
                scope: $crate::keys::KeyScope::$scope,
                form: $crate::keys::KeyForm::$form,
                inherit: |heir, parent| heir.$field.clone_from(&parent.$field),
            },)+];
        }
    };
}
pub(crate) use keyed;
